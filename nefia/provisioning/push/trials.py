"""Carries out the trial of a pushed version on the leader, and goes back if that fails.

The trial is in the replicated state (`state.cluster.trials`), so it needs no command to wait for
it, and the next leader takes it over. `judge` has the rule for the verdict.

Going back is a rollback that the operator has signed beforehand. It must do no harm. The command
has signed none if a secret differs (`config.push.fallback`). What can only be known later is
checked here: whether a `before_start` has begun, and whether a rollback would need `--force` now.

The trial's record also says whose `migrate` is due, which the supervisor asks before each start.
"""

import math
from collections.abc import Iterator
from contextlib import suppress

import structlog
import trio

from nefia.admin.actions.action import performs
from nefia.api.pushes import ConfigTrials, Trials, VersionTrial
from nefia.api.remarks import Remark
from nefia.api.remarks.trials import VersionFailed, VersionReverted
from nefia.base.errors import NefiaError
from nefia.base.text import listed
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push.judge import Judge, Verdict
from nefia.provisioning.push.receiver import Receiver
from nefia.provisioning.push.sender import Sender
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

    def __init__(self, outside: Surroundings, receiver: Receiver, sender: Sender) -> None:
        self._outside = outside
        self._receiver = receiver
        self._sender = sender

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
        while True:
            trial = await self._next_trial()
            if verdict := await self._watch(trial):
                await self._conclude(trial.version, verdict)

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

    async def _watch(self, trial: Trial) -> Verdict | None:
        """Return the verdict, or None if another version has come first."""
        verdict = await self._judge(trial)
        if verdict and not verdict.error and self._restart_unmigrated():
            verdict = await self._judge(trial)
        is_good = verdict and not verdict.error and not trial.replaces
        if is_good and await self._node.services.try_stops(trial.pending):
            verdict = await self._judge(trial)
        return verdict

    async def _judge(self, trial: Trial) -> Verdict | None:
        """A version is good only once its services pass one more check.

        By default, a server that stops answering has failed only after 12 s, and with a longer
        `check_interval` it may not have been asked at all.
        """
        judge = Judge(trial.pending, is_way_back=bool(trial.replaces))
        services = self._node.services
        steady_at = math.inf
        while self._if_due(trial.version):
            verdict = self._look(judge, trial.version)
            if verdict is None:
                steady_at = math.inf
            elif verdict.error:
                return verdict
            else:
                steady_at = min(steady_at, self._outside.clock.now())
                if all(services.has_passed_check(name, steady_at) for name in trial.pending):
                    return verdict
            await self._outside.sleep(LOOK_SECONDS)
        return None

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

    def _look(self, judge: Judge, version: int) -> Verdict | None:
        """Until the services have seen their new files, their status is the former version's."""
        node = self._node
        receiver = self._receiver
        now = self._outside.clock.now()
        if receiver.is_installing and not receiver.problem:
            return judge.wait(now, stalled_by="")
        # A witness may lead for a moment. It has no files, and no services that could fail.
        if receiver.in_force.number != version or receiver.why_behind():
            why = receiver.why_not_installed()
            return judge.wait(now, stalled_by=f"{node.node_id} has not installed it: {why}")
        if not node.services.has_tenure:
            return judge.wait(now, stalled_by=f"{node.node_id} leads, but may run no service")
        return judge.see(node.services.status(), now)

    async def _conclude(self, version: int, verdict: Verdict) -> None:
        """Commit the verdict. A `before_start` may get ahead of it, so each attempt asks anew."""
        error = trial_text(verdict.error)
        while trial := self._if_due(version):
            with suppress(NefiaError):
                stays_because = trial_text(await self._why_it_stays(trial)) if error else ""
                end = EndTrial(version, error, stays_because, verdict.stopped, verdict.has_run)
                if not isinstance(await self._node.replica.change(end), Refusal):
                    _log_verdict(end)
                    return
            await self._outside.sleep(RETRY_SECONDS)

    async def _why_it_stays(self, trial: Trial) -> str:
        """Return why going back from a failed version could do harm, or ""."""
        if trial.replaces:
            return f"it is itself the way back from version {trial.replaces}"
        if trial.fallback is None:
            return trial.stays_because or "its push has named no version to go back to"
        if barrier := self._table.barrier(trial.fallback.to):
            return _in_words(barrier)
        return await self._sender.why_not_back(trial.fallback.after(trial.version))

    # The start of a service.

    def migration_due(self, name: str) -> int | None:
        trial = self._table.current
        if trial is None:
            return NO_VERSION
        return trial.version if name in trial.unmigrated else None

    async def note_migration(self, name: str, version: int) -> bool:
        while version != NO_VERSION:
            try:
                outcome = await self._node.replica.change(NoteMigration(version, name))
            except NefiaError:
                await self._outside.sleep(RETRY_SECONDS)
            else:
                return not isinstance(outcome, Refusal)
        return self._table.current is None

    def is_changed(self, name: str) -> bool:
        return self._table.current is None or self._table.is_unproven(name)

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
            if not self._table.is_unproven(service.name):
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
        due = self._due()
        return Trials([_shown(each, is_due=each is due) for each in self._table.in_order()])

    def _remarks(self) -> Iterator[Remark]:
        trial = self._table.current
        if trial and trial.state == "failed":
            yield VersionFailed(trial.version, trial.error, trial.stays_because)
        elif trial and (failed := self._table.records.get(trial.replaces)) and failed.fallback:
            yield VersionReverted(failed.version, failed.fallback.to, failed.error)


def _in_words(barrier: Trial) -> str:
    if barrier.prepared:
        return (
            f"before_start of {listed(barrier.prepared)} has begun with version {barrier.version}, "
            "and may have changed a database; put a migration into migrate instead"
        )
    if barrier.no_revert:
        return f"version {barrier.version} was pushed with --no-revert"
    if barrier.stopped:
        return f"going back would also undo what has passed of version {barrier.version}"
    return f"going back would also undo version {barrier.version}, which has passed meanwhile"


def _log_verdict(end: EndTrial) -> None:
    if end.stopped:
        _log.warning("version_untried", version=end.version, services=end.stopped)
    elif not end.error:
        _log.info("version_good", version=end.version)
    elif end.stays_because:
        _log.error(
            "version_failed", version=end.version, error=end.error, stays_because=end.stays_because
        )
    else:
        _log.warning("version_reverted", version=end.version, error=end.error)


def _shown(trial: Trial, *, is_due: bool) -> VersionTrial:
    has_gone_back = trial.state == "failed" and not trial.stays_because
    return VersionTrial(
        version=trial.version,
        state="on_trial" if is_due else trial.state,
        services=[*trial.services],
        error=trial.error,
        stays_because=trial.stays_because if trial.state == "failed" else "",
        reverted_to=trial.fallback.to if trial.fallback and has_gone_back else None,
        stopped=[] if is_due else [*trial.stopped],
    )
