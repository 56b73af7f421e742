"""Checks if this node is eligible to lead, and reports that to `node.placement.member_health`.

A node is eligible if its guard is available, the interfaces of its virtual IPs are up, the files,
programs and units of its services are usable, each `can_run` without a weight succeeds, and no hold
on its services lasts. The other conditions, such as a drain, are in the replicated state. The
failed checks are also counted, so that the least affected node leads while none is eligible.

Nodes check at different moments. So when a `can_run` has a new result on another member, this node
runs its own at once, which shows the leader whether the change affects both. A feature's own
`Condition` counts as one more `can_run`, and so does a `role`.
"""

import math
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

import structlog
import trio
from attrs import define, frozen

from nefia.api.eligibility import INSTALLING
from nefia.api.remarks import Remark
from nefia.api.remarks.causes import FailedCheck
from nefia.api.remarks.hooks import CheckCannotStart
from nefia.base.clock import NodeClock, tick
from nefia.base.text import printable
from nefia.config import ServiceConfig
from nefia.config.confinement import unconfinable
from nefia.config.files.data import data_in_files
from nefia.config.kinds import faults_here, problems
from nefia.config.service_files import files_in_keys
from nefia.config.validation.check_scripts import script_faults
from nefia.config.validation.cluster import needs_nftables
from nefia.config.validation.hook_links import missing_links
from nefia.config.validation.portal import unprotected_ports
from nefia.config.validation.service_programs import NEEDED_TO_START, missing_programs
from nefia.config.validation.services import open_env_files
from nefia.config.validation.unfenced import command_faults, unfenced_starts
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS, ROLE, MemberHealth
from nefia.raft.leader_preference import FailedChecks
from nefia.services.checks.health import Health
from nefia.services.checks.role import RoleMonitor
from nefia.services.fencing_status import NFTABLES_NEEDED
from nefia.services.interface import Guard
from nefia.services.kinds import kind_of
from nefia.services.virtual_ip.interfaces import on_tunnels

GUARD_GRACE_SECONDS = 1.0
"""A dead guard is usually replaced, and a clean-up finished, within this time."""
FIRST_GUARD_SECONDS = 3.0
"""The first guard starts together with the daemon, and often with the whole machine. If a newly
bootstrapped node gave up leadership for that, it would not be the leader when the operator adds the
next node there."""
FILES_SECONDS = 5.0
"""The pause between checks of files and units, and the time limit for checking files."""
CONFIRM_SECONDS = 3.0
"""The pause before a new failure of the units' check is confirmed. During an update systemd
executes itself again, and answers nothing for a moment."""
MAX_HUNG_THREADS = 2
PROBLEMS_SECONDS = 15.0
"""The pause between checks that only warn. Some of them load keys."""
HOLD_GRACE_SECONDS = 5.0
"""Every `config push` holds the services for a moment, which must not move the leadership."""
LEADER_GRACE_SECONDS = HOLD_GRACE_SECONDS + 3.0
"""A leader waits longer, so that it has heard from the followers which lack the version too."""
INSTALL_GRACE_SECONDS = 45.0
"""The same while it installs the files, since the services' validators take their time."""
CATCH_UP_SECONDS = 600.0
"""A node that has neither installed a version nor met an error by then has failed all the same."""
HOLD_CHECK_SECONDS = 1.0
MAX_RERUNS = 4
"""How often in one `check_interval` other members can make a `can_run` run out of turn."""
FATAL = ("guard", "hold", INSTALLING.check)
"""The checks whose failure keeps every service from starting."""
LINK, WEIGHTED = "link of ", "weighted can_run of "
"""The prefixes of checks that each service has for itself."""

_log = structlog.get_logger("nefia.services")


@frozen
class Condition:
    """A service's `can_run`, or a check like it: the service would start, but be of less use."""

    check: str
    service: str
    ask: Callable[[], Awaitable[str]]
    """Returns the error, or ""."""
    interval: float
    failures: int
    successes: int
    weight: int = 0
    shows_outage: bool = False
    """While it fails on the leader, clients are cut off, so that time counts as downtime."""

    @property
    def name(self) -> str:
        return f"{self.check} of {self.service}"


@define
class _Verdict:
    """Whether a condition counts as failed. Only a run of other results changes that."""

    error: str
    contrary: int = 0
    """The results in a row that have contradicted the verdict."""
    contrary_since: float = 0.0
    """When the latest such run of results began."""

    def add(self, error: str, condition: Condition, now: float) -> None:
        if bool(error) == bool(self.error):
            self.error = error
            self.contrary = 0
            return
        if self.contrary == 0:
            self.contrary_since = now
        self.contrary += 1
        needed = condition.failures if error else condition.successes
        if self.contrary >= needed:
            self.error = error
            self.contrary = 0


class EligibilityCheck:
    """Repeats all checks. Start `run` in a nursery. `guard` is None if no service needs one."""

    def __init__(
        self,
        member_health: MemberHealth,
        clock: NodeClock,
        configs: Sequence[ServiceConfig],
        guard: Guard | None,
        health: Health,
        stop_budget: float = math.inf,
        is_installing: Callable[[], bool] = lambda: False,
        more: Callable[[Sequence[ServiceConfig]], Sequence[Condition]] = lambda configs: (),
        is_catching_up: Callable[[], bool] = lambda: False,
    ) -> None:
        self._more = more
        self._conditions: list[Condition] = []
        self._is_installing = is_installing
        self._is_catching_up = is_catching_up
        self._needs_nftables = needs_nftables(stop_budget)
        self._member_health = member_health
        self._clock = clock
        self._configs = configs
        self._guard = guard
        self._has_seen_guard = False
        self._health = health
        self._role = RoleMonitor(member_health, clock)
        self._reasons: dict[str, str] = {}
        """The latest result of each check: the reason why this node is not eligible, or ""."""
        self._standing: dict[str, str] = {}
        """The failures from before a reload, which stand until every check has a new result."""
        self._pending: set[str] = set()
        """The checks that have no result yet."""
        self._verdicts: dict[str, _Verdict] = {}
        """By condition. The first result is the first verdict."""
        self._last_failed: set[str] = set()
        """The conditions that failed in their last run, even one out of turn."""
        self._rechecked: dict[str, dict[str, int]] = {}
        """By condition, the other members' `turns` when that run began."""
        self._held_since = math.inf
        self._threads = trio.CapacityLimiter(MAX_HUNG_THREADS)
        self._problems_thread = trio.CapacityLimiter(1)
        self.problems: list[str] = []
        """What the services that are not vital lack here. It never costs the eligibility."""
        self._found: list[Remark] = []
        """The last result of `_remarks_on`."""
        self._reconfigured = trio.Event()
        member_health.update(is_examined=not member_health.own.may_lead)

    def configure(self, configs: Sequence[ServiceConfig], guard: Guard | None) -> None:
        """Restart the checks for a new configuration."""
        if guard is not self._guard:
            self._has_seen_guard = False
        self._configs = configs
        self._guard = guard
        self._reconfigured.set()

    def remarks(self) -> Iterator[Remark]:
        yield from self._role.remarks()
        yield from self._found
        # Such a check mostly fails on all nodes alike, which moves nothing and so goes unseen.
        for each in self._configs:
            if each.has_can_run and (error := self._health.unstartable.get(each.name)):
                yield CheckCannotStart(each.name, printable(error, MAX_REASON_CHARACTERS))

    async def run(self) -> None:
        """Run the checks until cancelled."""
        while True:
            self._reconfigured = trio.Event()
            async with trio.open_nursery() as nursery:
                self._conditions = [*self._can_runs(), *self._more(self._configs)]
                checks = dict(self._checks())
                self._standing = self._failing
                self._reasons = dict.fromkeys(checks, "")
                self._pending = {*checks}
                self._rechecked = {each.name: {} for each in self._conditions}
                if not self._rechecked:
                    self._member_health.update(latest=None)
                for check in checks.values():
                    nursery.start_soon(check)
                nursery.start_soon(self._watch_problems)
                nursery.start_soon(self._watch_remarks)
                with_role = next((each for each in self._configs if each.can_run_is_role), None)
                nursery.start_soon(self._role.watch, with_role)
                await self._reconfigured.wait()
                nursery.cancel_scope.cancel()

    def _checks(self) -> Iterator[tuple[str, Callable[[], Awaitable[None]]]]:
        if self._guard is not None:
            yield "guard", partial(self._watch_guard, self._guard)
            if self._needs_nftables:
                ask_guard = partial(_why_unfenced, self._guard)
                yield "nftables", partial(self._repeat, "nftables", ask_guard, HOLD_CHECK_SECONDS)
        yield "links", self._watch_links
        yield "hold", self._watch_hold
        commands = (getattr(each, key, ()) for each in self._configs for key in NEEDED_TO_START)
        if files_in_keys(self._configs) or any(commands):
            yield "files", partial(self._repeat, "files", self._unreadable, FILES_SECONDS)
        for name, check in dict(filter(None, (kind_of(e).can_run for e in self._configs))).items():
            confirmed = partial(self._confirmed, name, partial(check, self._configs))
            yield name, partial(self._repeat, name, confirmed, FILES_SECONDS)
        for each in self._conditions:
            name = WEIGHTED + each.service if each.weight else each.name
            yield name, partial(self._repeat_can_run, name, each)

    def _can_runs(self) -> Iterator[Condition]:
        for it in self._configs:
            if it.has_can_run:
                yield Condition(
                    check=ROLE if it.can_run_is_role else "can_run",
                    service=it.name,
                    ask=partial(self._health.can_run, it),
                    interval=it.check_interval,
                    failures=it.can_run_failures,
                    successes=it.can_run_successes,
                    weight=it.can_run_weight,
                )

    @property
    def _failing(self) -> dict[str, str]:
        """The reason of each check that counts as failed."""
        return self._standing | {what: why for what, why in self._reasons.items() if why}

    def _report_if_new(self, what: str, reason: str) -> None:
        """Most checks have the same result each second for months."""
        if what in self._pending or reason != self._reasons[what]:
            self._report(what, reason)

    def _report(self, what: str, reason: str) -> None:
        """Take one check's result, and report what follows from all results together."""
        self._reasons[what] = reason
        self._pending.discard(what)
        if not self._pending:
            self._standing = {}
        failing = self._failing
        vital = {what: why for what, why in failing.items() if not what.startswith(WEIGHTED)}
        role = {what: why for what, why in vital.items() if _failed_check(what).check == ROLE}
        faults = {what: why for what, why in vital.items() if what not in role}
        reason = "; ".join(dict.fromkeys((faults or role).values()))
        changes: dict[str, object] = {
            "reason": printable(reason, MAX_REASON_CHARACTERS - len("...")),
            "failing": tuple(map(_failed_check, [*role, *faults])),
        }
        fatal = sum(what in FATAL for what in vital)
        can_run = sum(what in self._verdicts for what in vital)
        # The priority keeps its last weights until every check has a result.
        lost = self._member_health.own.failed.weight
        if not self._pending:
            weights = {WEIGHTED + it.service: it.weight for it in self._conditions if it.weight}
            lost = sum(abs(weights.get(what, 0)) for what in failing)
            most = sum(max(each.can_run_weight, 0) for each in self._configs if each.has_can_run)
            names = [what.removeprefix(WEIGHTED) for what in failing if what in weights]
            # Only a companion's name has a colon. Those go first, for `Level4Report.cannot_run`.
            names.sort(key=lambda name: ":" not in name)
            lowered_by = printable(", ".join(names), MAX_REASON_CHARACTERS - len("..."))
            changes |= {"weight": most - lost, "lowered_by": lowered_by, "is_examined": True}
        failed = FailedChecks(fatal, len(vital) - fatal - can_run, can_run, lost)
        self._member_health.update(failed=failed, **changes)

    async def _watch_guard(self, guard: Guard) -> None:
        while True:
            seconds = GUARD_GRACE_SECONDS if self._has_seen_guard else FIRST_GUARD_SECONDS
            with self._clock.deadline_scope(self._clock.now() + seconds) as grace:
                await guard.available()
            while grace.cancelled_caught:  # The reason may change while the guard is away.
                why = guard.why_missing or "the guard is still cleaning up"
                self._report("guard", f"its guard is not available: {why}")
                with self._clock.deadline_scope(self._clock.now() + GUARD_GRACE_SECONDS) as grace:
                    await guard.available()
            self._has_seen_guard = True
            self._report("guard", "")
            await guard.unavailable()

    async def _watch_links(self) -> None:
        links = self._health.links
        while True:
            changed = links.changed
            if links.is_known:
                exempt = on_tunnels(self._configs)
                for config in (each for each in self._configs if each.name not in exempt):
                    self._reasons[LINK + config.name] = self._health.obstacle(config)
                self._report("links", "")
            await changed.wait()

    async def _repeat(self, what: str, check: Callable[[], Awaitable[str]], seconds: float) -> None:
        while True:
            self._report_if_new(what, await check())
            await tick(self._clock, seconds)

    async def _confirmed(self, what: str, check: Callable[[], Awaitable[str]]) -> str:
        """Run the check, and once more if it fails after it had passed."""
        reason = await check()
        if reason and what not in self._pending and not self._reasons[what]:
            await self._clock.sleep_until(self._clock.now() + CONFIRM_SECONDS)
            return await check()
        return reason

    async def _watch_problems(self) -> None:
        while configs := [each for each in self._configs if not each.is_vital]:
            self.problems = await trio.to_thread.run_sync(
                problems, configs, abandon_on_cancel=True, limiter=self._problems_thread
            )
            await tick(self._clock, PROBLEMS_SECONDS)
        self.problems = []

    async def _watch_remarks(self) -> None:
        """Look for what only deserves a warning or a notice, since the services may well work."""
        node_id = self._member_health.node_id
        while any(map(_may_have_remarks, self._configs)):
            self._found = await trio.to_thread.run_sync(
                partial(_remarks_on, node_id, self._configs),
                abandon_on_cancel=True,
                limiter=self._problems_thread,
            )
            await tick(self._clock, PROBLEMS_SECONDS)
        self._found = []

    async def _watch_hold(self) -> None:
        """Report a lasting hold as `install` while the node works on it, and else as a failure."""
        while True:
            hold = self._lasting_hold()
            is_in_time = self._clock.now() < self._held_since + CATCH_UP_SECONDS
            is_under_way = bool(hold) and is_in_time and self._is_catching_up()
            installing = hold if is_under_way else ""
            failure = "" if is_under_way else hold
            if installing == self._reasons.get(INSTALLING.check, ""):
                self._report_if_new("hold", failure)
            else:  # One report has both changes, or the node would seem eligible between them.
                self._reasons[INSTALLING.check] = installing
                self._report("hold", failure)
            await tick(self._clock, HOLD_CHECK_SECONDS)

    def _lasting_hold(self) -> str:
        hold = self._health.hold()
        now = self._clock.now()
        self._held_since = min(self._held_since, now) if hold else math.inf
        grace = HOLD_GRACE_SECONDS
        members = self._member_health
        if hold and members.leader_id == members.node_id:
            grace = INSTALL_GRACE_SECONDS if self._is_installing() else LEADER_GRACE_SECONDS
        return hold if now >= self._held_since + grace else ""

    async def _repeat_can_run(self, what: str, condition: Condition) -> None:
        """Runs out of turn do not count toward the thresholds, which would otherwise shrink."""
        members = self._member_health
        while True:
            self._report_if_new(what, self._judge(condition, await self._can_run(condition)))
            due = self._clock.now() + condition.interval
            for _ in range(MAX_RERUNS):
                with self._clock.deadline_scope(due) as interval:
                    while members.turns_of_others() == self._rechecked[condition.name]:
                        await members.changed.wait()
                if interval.cancelled_caught or self._clock.now() >= due:
                    break
                await self._can_run(condition)
            else:
                await self._clock.sleep_until(due)

    async def _can_run(self, condition: Condition) -> str:
        """Run the check once, report that as the latest result, and return its error."""
        members = self._member_health
        seen = members.turns_of_others()
        error = await condition.ask()
        has_turned = bool(error) != (condition.name in self._last_failed)
        if has_turned:
            self._last_failed ^= {condition.name}
        self._rechecked[condition.name] = seen
        is_complete = all(each == seen for each in self._rechecked.values())
        failing = self._last_failed & self._rechecked.keys()
        weights = [abs(each.weight) for each in self._conditions if each.name in failing]
        members.update(
            latest=FailedChecks(can_run=weights.count(0), weight=sum(weights)),
            turns=members.own.turns + has_turned,
            rechecked=seen if is_complete else members.own.rechecked,
        )
        return error

    def _judge(self, condition: Condition, error: str) -> str:
        """Add a result to the condition's verdict, and return that."""
        now = self._clock.now()
        had_failed = condition.name in self._verdicts and bool(self._verdicts[condition.name].error)
        verdict = self._verdicts.setdefault(condition.name, _Verdict(error, contrary_since=now))
        verdict.add(error, condition, now)
        if condition.shows_outage and verdict.error and not had_failed:
            self._health.note_outage(verdict.contrary_since)
        if condition.weight and had_failed != bool(verdict.error):
            result = verdict.error or "it passes again"
            _log.warning("weighted_check_changed", service=condition.service, result=result)
        return verdict.error

    async def _unreadable(self) -> str:
        """Check the files in a thread, since a disk may hang."""
        with self._clock.deadline_scope(self._clock.now() + FILES_SECONDS):
            return await trio.to_thread.run_sync(
                why_unreadable,
                self._configs,
                abandon_on_cancel=True,
                limiter=self._threads,
            )
        return "the files of its services are on a disk that does not answer"


def _may_have_remarks(service: ServiceConfig) -> bool:
    keys = (*NEEDED_TO_START, "can_run", "rules", "listen", "units")
    runs_programs = any(getattr(service, key, ()) for key in keys)
    has_settings = bool(service.env or service.all_files)
    return runs_programs or service.created_interface is not None or has_settings


def _remarks_on(node_id: str, services: Sequence[ServiceConfig]) -> list[Remark]:
    """Return the warnings and notices about the services' programs on this machine. Blocks."""
    return [
        *missing_links(node_id, services),
        *data_in_files(services),
        *script_faults(services),
        *command_faults(services, is_fresh=False),
        *open_env_files(services),
        *unprotected_ports(services),
        *unfenced_starts(services),
        *faults_here(services),
        *unconfinable(services),
    ]


def _failed_check(what: str) -> FailedCheck:
    check, _, service = what.partition(" of ")
    return FailedCheck(check, service)


async def _why_unfenced(guard: Guard) -> str:
    return guard.no_nftables and f"it lacks nftables ({guard.no_nftables}), {NFTABLES_NEEDED}"


def why_unreadable(configs: Sequence[ServiceConfig]) -> str:
    """Return the problem with the first missing file or program, or ""."""
    configs = [each for each in configs if each.is_vital]
    found = [
        f"{path} cannot be read" for path in files_in_keys(configs) if not os.access(path, os.R_OK)
    ]
    return next(iter(found or missing_programs(configs)), "")
