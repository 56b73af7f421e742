"""Carries out the trial of a pushed version on the leader, and goes back if that fails.

The trial is in the replicated state (`state.cluster.trials`), so it needs no command to wait for
it, and the next leader takes it over. `judge` has the rule for the verdict.

Going back is a rollback that the operator has signed beforehand. It must do no harm. The command
has signed none if a secret would return (`config.push.fallback`). What can only be known later is
checked here: whether a `before_start` has begun, and whether a rollback would need `--force` now.

The supervisor asks this module whether a failure is a version's, and whose `migrate` is due.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress

import structlog
import trio
from attrs import evolve

from nefia.admin.actions.action import performs
from nefia.api.pushes import ConfigTrials, Stays, Trials, VersionTrial
from nefia.api.remarks import Remark
from nefia.api.remarks.trials import VersionFailed, VersionReverted
from nefia.base.errors import NefiaError
from nefia.config import Config
from nefia.config.queue_worker import queues_judged_by_tasks
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push.judge import Coverage, Judge, TrialResult, why_tasks_fail
from nefia.provisioning.push.receiver import Receiver
from nefia.provisioning.push.sender import Sender
from nefia.services.checks.network import redirected
from nefia.services.interface import NO_VERSION, Supervisable, VersionSource
from nefia.state.cluster.placement import STOPPED
from nefia.state.cluster.trials import TrialTable
from nefia.state.commands import EndTrial, NoteMigration, NotePreparation
from nefia.state.records import Refusal, Trial, trial_text

LOOK_SECONDS = 0.1
"""The pause between two looks at the services. It is shorter than any back-off after a failure."""
RETRY_SECONDS = 0.2

_log = structlog.get_logger("nefia.push")


class TrialKeeper(VersionSource):
    """One daemon's part in the trials. Call `attach` for each node that the daemon starts."""

    _node: Node

    def __init__(
        self,
        outside: Surroundings,
        config: Callable[[], Config],
        receiver: Receiver,
        sender: Sender,
    ) -> None:
        self._outside = outside
        self._config = config
        self._receiver = receiver
        self._sender = sender
        self._judges: dict[int, Judge] = {}
        """The judge of the trial that is due, by its version."""
        self._redirects: dict[str, str] = {}
        """Where the last check of each service was sent on to, if that was only its own path."""

    def attach(self, node: Node) -> None:
        self._node = node
        node.leader_tasks.append(self._lead)
        node.conditions.add_source(self._remarks)

    @property
    def _table(self) -> TrialTable:
        return self._node.replica.applier.machine.trials

    # The leader's task.

    async def _lead(self) -> None:
        """Bring each trial to its end, until cancelled."""
        self._judges = {}
        while True:
            trial = await self._next_trial()
            try:
                if verdict := await self._watch(trial):
                    await self._conclude(trial.version, verdict)
            finally:
                self._judges.pop(trial.version, None)

    async def _next_trial(self) -> Trial:
        replica = self._node.replica
        has_begun = trio.Event()

        def observe() -> None:  # A task that woke for each entry would slow the writes down.
            if self._due():
                has_begun.set()

        replica.observers.append(observe)
        try:
            while (trial := self._due()) is None:
                await has_begun.wait()
                has_begun = trio.Event()
        finally:
            replica.observers.remove(observe)
        return trial

    def _due(self) -> Trial | None:
        """Return the open trial, unless it rests until an operator starts one of its services."""
        trial = self._table.open
        if trial and trial.stopped:
            stopped = self._node.replica.applier.machine.service_lease.remembered(STOPPED)
            if all(name in stopped for name in trial.stopped):
                return None
        return trial

    def _if_due(self, version: int) -> Trial | None:
        trial = self._due()
        return trial if trial and trial.version == version else None

    def _judge_of(self, trial: Trial) -> Judge:
        """A service may fail before the leader's task has looked at the trial."""
        if trial.version not in self._judges:
            self._judges = {trial.version: Judge(Coverage.of(trial, self._table.unproven))}
        return self._judges[trial.version]

    async def _watch(self, trial: Trial) -> TrialResult | None:
        """Return the verdict, or None if another version has come first."""
        judge = self._judge_of(trial)
        verdict = await self._await_verdict(trial, judge)
        if verdict and not verdict.error and self._restart_unmigrated():
            verdict = await self._await_verdict(trial, judge)
        is_good = verdict and not verdict.error
        if is_good and await self._node.services.try_stops(judge.coverage.changed):
            verdict = await self._await_verdict(trial, judge)
        return verdict

    async def _await_verdict(self, trial: Trial, judge: Judge) -> TrialResult | None:
        """A version is good only once its services pass one more check.

        By default, a server that stops answering has failed only after 12 s, and with a longer
        `check_interval` it may not have been asked at all.
        """
        services = self._node.services
        steady_at = math.inf
        while self._if_due(trial.version):
            verdict = self._look(judge, trial.version)
            if verdict is None:
                steady_at = math.inf
                for name in judge.coverage.awaited:  # This repeats a failed check sooner.
                    services.has_passed_check(name, -math.inf)
            elif verdict.error:
                return verdict
            else:
                steady_at = min(steady_at, self._outside.clock.now())
                names = (*judge.coverage.awaited, *verdict.recovered)
                has_passed = [services.has_passed_check(name, steady_at) for name in names]
                if all(has_passed):
                    return self._with_evidence(trial, judge, verdict)
            await self._outside.sleep(LOOK_SECONDS)
        return None

    def _with_evidence(self, trial: Trial, judge: Judge, verdict: TrialResult) -> TrialResult:
        """Fail a version whose services run, if nefia knows that they do not do their work."""
        if trial.unproven is None:  # Below feature level 13, no push can add `check_headers`.
            return verdict
        faults = {}
        for name in sorted({*judge.coverage.changed, *verdict.recovered} - {*verdict.stopped}):
            if fault := self._unreached(trial, name) or self._failing_tasks(name):
                faults[name] = fault
        errors = [f"{name}: {it}" for name, it in faults.items() if name not in verdict.recovered]
        recovered = tuple(name for name in verdict.recovered if name not in faults)
        return evolve(verdict, error="; ".join(errors), recovered=recovered)

    def _unreached(self, trial: Trial, name: str) -> str:
        """The files of a rollback may be older than `check_headers`."""
        location = self._redirects.get(name)
        return redirected(location) if location and not trial.is_rollback else ""

    def _failing_tasks(self, name: str) -> str:
        """A repeated push goes by the one that has brought the files, and so excuses nothing."""
        node = self._node
        unproven = self._table.find_unproven(name)
        if unproven is None or not unproven.changed_in:
            return ""
        pushed = self._table.records.get(unproven.changed_in)
        since_ms = pushed.pushed_ms if pushed else 0
        # The cluster's clock can be read only for the present.
        now_ms = node.replica.cluster_ms(self._outside.clock.now())
        started_ms = now_ms - round(node.services.running_seconds(name) * 1000)
        workers = (each for each in self._config().services if each.name == name)
        for queue in (queue for each in workers for queue in queues_judged_by_tasks(each)):
            if why := why_tasks_fail(queue, node.machine.streak_of(queue), since_ms, started_ms):
                return why
        return ""

    def _restart_unmigrated(self) -> bool:
        """Restart the services that run without their migration, and return whether there are any.

        The push has not restarted a service that had the new files already, as after a reload.
        """
        trial = self._table.open
        has_restarted = False
        for name in trial.unmigrated if trial else ():
            with suppress(NefiaError):  # An operator has stopped it, so it migrates at its start.
                self._node.services.restart(name)
                has_restarted = True
        return has_restarted

    def _look(self, judge: Judge, version: int) -> TrialResult | None:
        """Until the services have seen their new files, their status is the former version's."""
        node = self._node
        receiver = self._receiver
        now = self._outside.clock.now()
        if not node.may_lead:  # It has no files, and no services that could fail.
            return judge.wait(now, paused_by=f"{node.node_id} leads, and is a witness")
        if receiver.is_installing and not receiver.problem:
            judge.see_installation(node.services.status(), now)
            return None
        if not self._has_installed(version):
            why = receiver.why_not_installed()
            return judge.wait(now, stalled_by=f"{node.node_id} has not installed it: {why}")
        if not node.services.has_tenure:
            return judge.wait(now, paused_by=f"{node.node_id} leads, but may run no service")
        return judge.see(node.services.status(), now)

    def _has_installed(self, version: int) -> bool:
        return self._receiver.in_force.number == version and not self._receiver.why_behind()

    async def _conclude(self, version: int, verdict: TrialResult) -> None:
        """Commit the verdict. A `before_start` may get ahead of it, so each attempt asks again."""
        error = trial_text(verdict.error)
        while trial := self._if_due(version):
            with suppress(NefiaError):
                stays_because = trial_text(await self._why_it_stays(trial)) if error else ""
                recovered = verdict.recovered if trial.unproven is not None else ()
                end = EndTrial(
                    version, error, stays_because, verdict.stopped, verdict.has_run, recovered
                )
                if not isinstance(await self._node.replica.change(end), Refusal):
                    _log_verdict(end)
                    return
            await self._outside.sleep(RETRY_SECONDS)

    async def _why_it_stays(self, trial: Trial) -> str:
        """Return why going back from a failed version could do harm, or ""."""
        if why := self._table.why_not_back(trial):
            return why
        assert trial.fallback is not None
        refusal = await self._sender.why_not_back(trial.fallback.after(trial.version))
        return refusal and Stays.REFUSED.clause(trial.fallback.to, refusal=refusal)

    # A service's failures and checks.

    def takes_blame(
        self, name: str, error: str, *, is_replaced: bool, was_ever_ready: bool
    ) -> bool:
        trial = self._due()
        if trial:
            judge = self._judge_of(trial)
            if is_replaced or not self._has_installed(trial.version):
                # The version before has failed, and this one is about to take its place.
                if name in judge.coverage.awaited - judge.coverage.dependants:
                    return True
            else:
                judge.note_failure(name, error)
                if name in judge.coverage.awaited:
                    return judge.coverage.blames(name)
        # A failed version may have to stay, and would fail on the next node too. A move would also
        # end the later services that still run here, since there they would wait for this one.
        unproven = self._table.find_unproven(name)
        return bool(unproven and (unproven.changed_in or unproven.failed_in) and not was_ever_ready)

    async def until_judged(self, name: str) -> None:
        """A retry would run a failed `migrate` again, and would only delay the way back."""
        while any(judge.has_failed_by(name) for judge in self._judges.values()):
            await self._outside.sleep(LOOK_SECONDS)

    def excuses_check(self, name: str, since: float, *, is_start: bool = False) -> bool:
        trial = self._due()
        if trial is None or not self._judge_of(trial).excuses_check(name, since):
            return False
        if is_start:
            self._judge_of(trial).note_excused_start(name)
        return True

    def note_redirect(self, name: str, location: str) -> None:
        self._redirects[name] = location

    # The start of a service.

    def migration_due(self, name: str) -> int | None:
        trial = self._table.current
        if trial is None:
            return NO_VERSION
        return trial.version if name in trial.unmigrated else None

    async def note_migration(self, name: str, version: int, *, only_begins: bool = False) -> bool:
        trial = self._table.current
        if only_begins and not (trial and any(it.service == name for it in trial.last_migrations)):
            return True  # The last migration had this code too.
        while version != NO_VERSION:
            try:
                outcome = await self._node.replica.change(NoteMigration(version, name, only_begins))
            except NefiaError:
                await self._outside.sleep(RETRY_SECONDS)
            else:
                return not isinstance(outcome, Refusal)
        return self._table.current is None

    def is_changed(self, name: str) -> bool:
        trial = self._table.current
        if unproven := self._table.find_unproven(name):
            return unproven.changed_in > 0
        return trial is None or (trial.state == "on_trial" and name in trial.services)

    async def clearance(self, service: Supervisable) -> str:
        """Record that an unproven `before_start` is about to run. Return why it must not, or "".

        It may change a database for good. The commit comes first, so that either the cluster goes
        back or that program runs, and never both.
        """
        if not getattr(service, "before_start", ()):
            return ""
        while not (hold := self._receiver.why_behind()):
            trial = self._table.current
            if trial is None or service.name in trial.prepared:
                return ""
            unproven = self._table.find_unproven(service.name)
            if unproven is None or not unproven.changed_in:
                return ""
            try:
                await self._node.replica.change(NotePreparation(trial.version, service.name))
            except NefiaError:
                await self._outside.sleep(RETRY_SECONDS)
        return hold

    # What operators see.

    @performs(ConfigTrials)
    async def trials(self, request: ConfigTrials) -> Trials:
        if request.consistency == "linearizable":
            await self._node.replica.read()
        table = self._table
        return Trials([*map(self._shown, table.in_order())], last_good=table.last_good())

    def _shown(self, trial: Trial) -> VersionTrial:
        shown = VersionTrial(trial.version, trial.state, [*trial.services], trial.error)
        if trial is self._due():
            judge = self._judges.get(trial.version)
            shown.state = "on_trial"
            shown.paused_because = judge.paused_because if judge else ""
            return shown
        shown.stopped = [*trial.stopped]
        shown.still_failed = {
            each.service: each.failed_in
            for each in trial.unproven or ()
            if each.failed_in not in (0, trial.version)
        }
        if trial.state == "failed":
            shown.stays_because = trial.stays_because
        if trial.state == "failed" and trial.fallback and not trial.stays_because:
            shown.reverted_to = trial.fallback.to
            shown.kept_variables = [*trial.fallback.keeps_variables_of]
            shown.restored_private_files = [*trial.fallback.private_files]
        return shown

    def _remarks(self) -> Iterator[Remark]:
        table = self._table
        for each in table.failures:
            yield VersionFailed(each.version, each.error, each.stays_because)
        trial = table.current
        failed = table.records.get(trial.replaces) if trial and trial.state != "failed" else None
        if failed and (fallback := failed.fallback):
            yield VersionReverted(failed.version, fallback.to, failed.error, fallback.private_files)


def _log_verdict(end: EndTrial) -> None:
    if end.stopped and not end.error:
        _log.warning("version_untried", version=end.version, services=end.stopped)
    elif not end.error:
        _log.info("version_good", version=end.version)
    elif end.stays_because:
        _log.error(
            "version_failed", version=end.version, error=end.error, stays_because=end.stays_because
        )
    else:
        _log.warning("version_reverted", version=end.version, error=end.error)
