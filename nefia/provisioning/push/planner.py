"""Works out what the trial of a push will cover, on the node that pushes.

`state.cluster.passing` has the rule, and the state applies it. This module supplies what the state
cannot know: how the version compares with the kept ones, and which dependants are running.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress

from attrs import frozen
from msgspec.structs import replace

from nefia.api.cluster import ServiceList
from nefia.api.pushes import ConfigTrials, Stays
from nefia.api.services import ServiceStatus
from nefia.base.errors import NefiaError, NotFound
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.config import Config
from nefia.config.push.bundle import Bundle
from nefia.config.push.comparison import KeptVersions
from nefia.config.push.plan import PushPlan
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push.bundles import Bundles
from nefia.provisioning.push.judge import is_down
from nefia.provisioning.push.receiver import version_of
from nefia.state.cluster import passing
from nefia.state.cluster.passing import Step
from nefia.state.commands import BeginTrial
from nefia.state.records import MAX_TRIED_SERVICES, Fallback, ServiceChange, Unproven

VERDICT_SECONDS = 5.0
"""How long a follower waits for a verdict that the leader has committed."""
POLL_SECONDS = 0.05


@frozen
class Forecast:
    """The fields of the same names in `PushChecked`."""

    back_to: int
    stays_because: str
    is_during_trial: bool
    undoes: list[str]


@frozen
class _Compared:
    kept: KeptVersions
    plan: PushPlan
    step: Step
    changes: tuple[ServiceChange, ...]
    unproven: tuple[Unproven, ...]
    """The services that the version will leave unproven, without its new dependants."""


class TrialPlanner:
    """The arguments are as for `Receiver`. The methods raise NefiaError."""

    def __init__(
        self,
        outside: Surroundings,
        config: Callable[[], Config],
        node: Callable[[], Node],
        bundles: Bundles,
    ) -> None:
        self._outside = outside
        self._config = config
        self._node = node
        self._bundles = bundles

    async def catch_up(self) -> None:
        """Wait until this node knows the last verdict.

        A command learns the verdict from the leader, so a script's next push can reach a follower
        before the verdict does.
        """
        node = self._node()
        trial = node.machine.trials.open
        if trial is None or node.leads:
            return
        with suppress(NefiaError), self._outside.move_on_after(VERDICT_SECONDS):
            known = await node.forwarder.ask_leader(ConfigTrials())
            states = {each.version: each.state for each in known.trials}
            verdict = states.get(trial.version, "on_trial")
            while verdict not in ("on_trial", trial.state) and node.machine.trials.open == trial:
                await self._outside.sleep(POLL_SECONDS)

    async def forecast(self, data: bytes, changed: Collection[str], version: int) -> Forecast:
        """Say what would follow if the bundle, which changes these services, failed its trial."""
        table = self._node().machine.trials
        before = table.unproven
        trial = table.current
        pushed = await self._compare(data, version, changed, changed)
        on_trial = {each.service for each in passing.on_trial(pushed.unproven)}
        stopped = set(trial.stopped if trial else ())
        names = {*changed} | (on_trial - stopped)
        if not names:  # Only the start of a stopped service can make it fail.
            names = on_trial
        to = pushed.step.before
        if names:
            to = passing.version_to_go_back_to(before, names, pushed.step)
        stays_because = Stays.NONE_HAS_PASSED.clause()
        if to:
            undoing = await self._bundles.on_disk(_undoing, pushed, to, changed)
            stays_because = passing.why_not_back(pushed.unproven, undoing, to)
        had_not_passed = {each.service for each in before if each.changed_in}
        return Forecast(
            to,
            stays_because,
            is_during_trial=trial is not None and trial.state == "on_trial",
            undoes=sorted({*changed} - had_not_passed),
        )

    async def completed(self, trial: BeginTrial, reloaded: Collection[str]) -> BeginTrial:
        """Return the command with all that the state needs. Its bundles must be stored here.

        `reloaded` are the services that differ from what a server has loaded, such as an image.
        """
        names = sorted({*trial.services, *reloaded})[:MAX_TRIED_SERVICES]
        if self._node().replica.feature_level < LEVEL_OF_0_12:
            fallback = trial.fallback and replace(trial.fallback, changes=(), private_files=())
            return replace(trial, services=tuple(names), fallback=fallback, is_rollback=False)
        data = await self._bundles.whole(version_of(trial.statement))
        if data is None:
            raise NotFound(f"this node no longer has the files of version {trial.version}")
        pushed = await self._compare(data, trial.version, names, trial.services)
        down = {each.name for each in await self._leaders_services() if is_down(each)}

        def complete() -> BeginTrial:
            kept = pushed.kept
            tried = {*names, *(each.service for each in passing.on_trial(pushed.unproven))}
            dependants = kept.dependants(tried, kept.plan(pushed.step.before), pushed.plan)
            twins = kept.with_same_code(pushed.plan, names)
            changes = tuple(
                replace(each, same_code_in=twins.get(each.service, ())) for each in pushed.changes
            )
            return replace(
                trial,
                services=tuple(names),
                changes=changes,
                dependants=tuple(sorted(dependants - down)),
                fallback=_completed_fallback(trial, pushed, twins),
            )

        return await self._bundles.on_disk(complete)

    async def _compare(
        self, data: bytes, version: int, names: Collection[str], in_bundle: Collection[str]
    ) -> _Compared:
        """`in_bundle` are those of `names` that differ from the version before by their bundles."""
        table = self._node().machine.trials
        step = Step(table.newest_version, version)
        passed_with = {
            each.service: each.passed_with for each in table.unproven if each.service in in_bundle
        }
        config = self._config()
        history = self._bundles.history()

        def compare() -> tuple[KeptVersions, PushPlan, tuple[ServiceChange, ...]]:
            kept = KeptVersions(config, history, up_to=step.before)
            plan = PushPlan.of(config, Bundle.decode(data))
            same_as = kept.same_as(plan, passed_with)
            return kept, plan, kept.changes(sorted(names), plan, kept.plan(step.before), same_as)

        kept, plan, changes = await self._bundles.on_disk(compare)
        return _Compared(kept, plan, step, changes, table.unproven_after(changes, step))

    async def _leaders_services(self) -> Sequence[ServiceStatus]:
        """Without an answer, as during a failover, no service is known to be down."""
        node = self._node()
        if node.leads:
            return node.services.status()
        with suppress(NefiaError):
            return (await node.forwarder.ask_leader(ServiceList())).services
        return ()


def _undoing(pushed: _Compared, to: int, changed: Collection[str]) -> tuple[ServiceChange, ...]:
    """Return the changes by which the cluster would go back from the pushed version. Blocks."""
    kept = pushed.kept
    old = kept.plan(to)
    if old is None:
        return ()
    names = changed if to == pushed.step.before else kept.differing(to, pushed.plan) or ()
    passed_with = {it.service: it.passed_with for it in pushed.unproven if it.service in names}
    same_as = {name: to for name, version in passed_with.items() if version == to}
    same_as |= kept.same_as(old, {name: it for name, it in passed_with.items() if it != to})
    return kept.changes(sorted(names), old, pushed.plan, same_as)


def _completed_fallback(
    trial: BeginTrial, pushed: _Compared, twins: Mapping[str, tuple[int, ...]]
) -> Fallback | None:
    """So far its `changes` name only the services that keep their variables. Blocks."""
    fallback = trial.fallback
    if fallback is None:
        return None
    changes = []
    for change in _undoing(pushed, fallback.to, trial.services):
        same_code_in: tuple[int, ...] = (fallback.to,)
        if fallback.to in twins.get(change.service, ()):
            same_code_in = (*twins[change.service], trial.version)
        keeps_variables = change.service in fallback.keeps_variables_of
        changes.append(replace(change, same_code_in=same_code_in, keeps_variables=keeps_variables))
    return replace(fallback, changes=tuple(changes))
