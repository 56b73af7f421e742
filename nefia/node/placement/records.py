"""Keeps the replicated record of what has gone wrong lately (`state.cluster.placement`).

The record outlasts a leader, so that the next one does not hand the lead straight back to a node
that has just failed. Each *strike* against a node lengthens its later waits (`rule`). A failure
that may recur at once also makes the node *suspect* for a while.

    the node                                         recorded by                suspect
    crashed or was cut off while it served           `_blame_predecessor`       no
    resigned while it served                         `_blame_predecessor`       yes
    resigned because it never got to serve           `note_resignation`         yes
    did not win the election of a switchover         `_blame_predecessor`       yes
    fails a check that another node passes           `blame`                    yes
    lost the first place through a weighted check    `_record_weight`           no
    had a service with `on_failure: yield` fail      `service_failed`           yes
    gave up on a service with `on_failure: auto`     `give_up`                  until it is repaired
    made way for a node that is only less unfit      `leader_placement`         no
    gave a service back to a node that had given up  `leader_placement`         no
    had a tenure refused by its guard                `services.tenure`          yes

Losing a role (`can_run_is_role`) earns no strike, and nor does a slow installation of a push.
"""

from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial

import trio
from attrs import evolve

from nefia.api.eligibility import INSTALLING
from nefia.api.hub import dns
from nefia.api.remarks import Cause, causes
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.node.leader_services import LeaderServices
from nefia.node.placement.member_health import MemberHealth
from nefia.node.placement.rule import fails_less
from nefia.node.replication.replica import Replica
from nefia.raft.leader_preference import UNKNOWN, Ability, Eligibility
from nefia.state.cluster.placement import (
    AUTO_FAILURES,
    CALLED,
    FIRST_SUSPICION_MS,
    NODE,
    PASSED_OVER,
    SERVED,
    STOPPED,
    STRIKES,
    YES,
    Attempts,
    Strikes,
    text_of,
)
from nefia.state.commands import Remember
from nefia.state.records import TunnelDns, unless_refused

WRITE_SECONDS = 0.5
"""The time allowed for recording something. A transfer then goes ahead without it."""
ONE_STRIKE_MS = 5_000
"""Failures of one node within this time count as one."""


class _Extent(Enum):
    """Whom the failure of a node's `can_run` concerns."""

    ITS_OWN = auto()
    """The check goes better on another server."""
    SHARED = auto()
    """It goes no better anywhere else, as when a router has died."""
    OPEN = auto()
    """Some server has not yet run its checks again."""


class PlacementRecords:
    """Only a leader uses it. It calls `begin` whenever it gets a lease, and then `update`."""

    def __init__(
        self,
        replica: Replica,
        health: MemberHealth,
        clock: NodeClock,
        services: Callable[[], LeaderServices],
    ) -> None:
        self.replica = replica
        self.raft = replica.raft
        self.health = health
        self.services = services
        self._clock = clock
        self._begin_term(0)

    def _begin_term(self, term: int) -> None:
        """Reset what is not replicated."""
        self.to_move: set[str] = set()
        """The services with `on_failure: auto` that keep failing on this leader."""
        self.has_yielded = False
        """True if a service with `on_failure: yield` has failed here since all last ran."""
        self.onward = ""
        """The voter to which the previous leader wants the lead passed on, or ""."""
        self.overtakers: set[str] = set()
        """The voters for which `Voter.has_overtaken` holds."""
        self._term = term
        self._blamed_predecessor = ""
        self._noted: dict[str, Strikes] = {}
        """The strikes that this leader has recorded, or has tried to."""
        self._was_eligible: dict[str, bool] = {}
        """For each member, whether it was eligible at the last `update`."""
        self._unblamed: set[str] = set()
        """The members that have become unfit, until it is known if all nodes share that."""
        self._judged_weight = self.health.own.failed.weight
        """This node's `FailedChecks.weight` when `_record_weight` last came to a verdict."""

    @property
    def own(self) -> Eligibility:
        """This node's eligibility as the leader, which may be better than that of a standby."""
        own = self.raft.eligibility.get(self.raft.node_id, UNKNOWN)
        if self._has_just_dropped_services(own) or self._has_cleared_suspicion(own):
            return evolve(own, ability=Ability.FIT, cause=None, drift="")
        return own

    def _has_just_dropped_services(self, own: Eligibility) -> bool:
        """A reload has removed a service. Until that is recorded, this node seems to lack it."""
        only_lacks_services = own.ability is Ability.UNFIT and not self.health.own.reason
        return only_lacks_services and self._was_eligible.get(self.raft.node_id, False)

    def _has_cleared_suspicion(self, own: Eligibility) -> bool:
        """A leader that runs all its services is not suspect for its past."""
        if own.ability is not Ability.SUSPECT:
            return False
        if isinstance(own.cause, causes.ClockWrong):
            return False  # A hub whose clock is behind runs, but cannot call its clients.
        services = self.services()
        # Failures do not count while a push is installed, since that may be their remedy.
        return services.has_no_failure or services.is_held

    def own_failure(self) -> Cause:
        """Return the cause to give, if it is known that something fails on this node."""
        report = self.health.own
        if self.to_move:
            return causes.GaveUpOnService(min(self.to_move), AUTO_FAILURES)
        if failed_checks := self.health.failure_in(report):
            return failed_checks
        if report.is_installing:
            return causes.ChecksFail(report.reason, (INSTALLING,))
        if report.lacked_role and self.services().has_no_failure:
            return causes.LacksRole(report.lacked_role, report.reason)
        return causes.ServiceNotWorking()

    def strikes_of(self, node_id: str) -> Strikes:
        """Return the node's strikes, including one that slow disks have not yet let commit."""
        committed = self.health.placement.strikes.get(node_id, Strikes())
        noted = self._noted.get(node_id, committed)
        return noted if noted.at_ms > committed.at_ms else committed

    @property
    def companions(self) -> frozenset[str]:
        """As in `Picture`. They are not in nefia.yaml, so no member's list of services has them."""
        tunnels_with_dns = self.replica.applier.machine.tunnels.of(TunnelDns).records
        services = self.health.placement.services
        return frozenset(dns.service_name(each) for each in tunnels_with_dns if each in services)

    @property
    def existing(self) -> frozenset[str]:
        """The names of the services that the cluster or this node has."""
        return self.companions.union(self.health.placement.services, self.health.own.services)

    # Writing.

    async def write(self, *commands: Remember) -> None:
        """Commit `commands` within `WRITE_SECONDS`, or leave them to the next check."""
        with self._clock.deadline_scope(self._clock.now() + WRITE_SECONDS), suppress(NefiaError):
            for command in commands:
                await self.commit(command)

    async def commit(self, command: Remember) -> None:
        """Commit `command`. Raises like `Replica.change`, and the command's refusal."""
        unless_refused(await self.replica.change(command))
        self.health.reload_state()

    def _now_ms(self) -> int:
        return self.replica.cluster_ms(self._clock.now())

    async def note_strike(self, node_id: str, *, is_suspect: bool) -> None:
        """Count a strike against the node. `is_suspect` means that it may soon fail again."""
        placement = self.health.placement
        now_ms = self._now_ms()
        strikes = placement.strikes.get(node_id, Strikes())
        is_counted_already = strikes.count > 0 and now_ms < strikes.at_ms + ONE_STRIKE_MS
        if is_counted_already:
            turns_out_worse = is_suspect and strikes.suspect_until_ms <= now_ms
            if not turns_out_worse:
                return
            # The worse strike replaces the earlier one, so that the two count once.
            strikes = evolve(strikes, count=strikes.count - 1)
        more = strikes.with_another(now_ms, is_suspect=is_suspect)
        self._noted[node_id] = more
        commands = [Remember(STRIKES, node_id, text_of(more))]
        if node_id in (placement.served, self.raft.node_id):
            # The node that was preferred to the others has failed, so priorities count again.
            commands += [Remember(PASSED_OVER, each, "") for each in sorted(placement.passed_over)]
        await self.write(*commands)

    async def forgive(self, node_id: str) -> None:
        """Clear the record of a node that an operator has chosen to run the services."""
        self._noted.pop(node_id, None)
        commands = []
        if node_id in self.health.placement.strikes:
            commands.append(Remember(STRIKES, node_id, ""))
        if node_id in self.health.placement.passed_over:
            commands.append(Remember(PASSED_OVER, node_id, ""))
        await self.write(*commands)
        await self.write(*self.health.placement.forgetting_attempts({node_id}))

    # When a leadership begins.

    async def begin(self) -> None:
        """Record how the previous leadership has ended, and that this node serves now."""
        is_resumed = self._term == self.raft.term
        if not is_resumed:
            self._begin_term(self.raft.term)
        machine = await self.replica.inherited_state()
        self.health.reload_state()
        node_id = self.raft.node_id
        placement = self.health.placement
        # A switchover records its target, and for a detour also the final target.
        called, _, onward = placement.called.partition(" ")
        self.onward = onward if called == node_id else ""
        server = node_id if self.own.ability.is_eligible else ""
        # These writes share one entry, since a second one would delay the services.
        async with trio.open_nursery() as nursery:
            if not is_resumed:
                unreleased = placement.served if machine.service_lease.held else ""
                self._blame_predecessor(nursery, unreleased, called)
                if not machine.service_lease.held:
                    nursery.start_soon(self._note_planned_stop, placement.served)
            if called:
                nursery.start_soon(self.write, Remember(SERVED, CALLED, ""))
            if placement.served != server:
                nursery.start_soon(self.write, Remember(SERVED, NODE, server))

    async def _note_planned_stop(self, node_id: str) -> None:
        """A leader that makes way for a failure stops in order too, but it has a fresh strike."""
        strikes = self.strikes_of(node_id)
        now_ms = self._now_ms()
        is_fresh = now_ms < max(strikes.suspect_until_ms, strikes.at_ms + FIRST_SUSPICION_MS)
        if strikes.counted(now_ms) and not is_fresh:
            left = evolve(strikes, has_left_in_order=True)
            await self.write(Remember(STRIKES, node_id, text_of(left)))

    def _blame_predecessor(self, nursery: trio.Nursery, unreleased: str, called: str) -> None:
        """Record a strike against the node whose failure has made this node the leader, if any.

        `unreleased` is the node that served last, if no planned stop has ended its tenure. `called`
        is the node to which the previous leader was switching over.
        """
        if unreleased:
            self._blamed_predecessor = unreleased
            # A crash is over once the node is back, but the reason for a resignation may last.
            has_resigned = isinstance(self.raft.campaign_cause, causes.ToldToCampaign)
            nursery.start_soon(partial(self.note_strike, unreleased, is_suspect=has_resigned))
        elif called not in ("", self.raft.node_id):
            nursery.start_soon(partial(self.note_strike, called, is_suspect=True))

    async def note_resignation(self, node_id: str, cause: Cause) -> None:
        """Record a strike for a predecessor that has resigned without ever holding a tenure.

        `begin` finds no trace of that, and a priority would soon bring the lead back to it.
        """
        is_for_results = isinstance(cause, causes.MajoritySilent | causes.ServiceNotWorking)
        if is_for_results and node_id != self._blamed_predecessor:
            await self.note_strike(node_id, is_suspect=True)

    # While it lasts.

    async def update(self) -> None:
        """Bring the whole record up to date."""
        node_id = self.raft.node_id
        if self.health.placement.served != node_id and self.services().is_serving:
            await self.write(Remember(SERVED, NODE, node_id))
        await self._record_services()
        await self._record_recoveries()
        await self._forget_removed_services()
        if forgotten := self.health.placement.forgetting(self.raft.log.configuration.ids):
            await self.write(*forgotten)
        self._notice_lost_eligibility()
        await self.blame()

    async def _record_services(self) -> None:
        """Record this node's services as those that every eligible node must have.

        A leader that lacks a service by mistake must not make its own list the standard. The list
        is recorded only if the leader is eligible, if it was eligible until a reload changed the
        list, or if all servers have the same list.
        """
        own = self.health.own.services
        if own == self.health.placement.services:
            return
        was_eligible = self._was_eligible.get(self.raft.node_id, False)
        if self.own.ability.is_eligible or was_eligible or self.health.all_have(own):
            await self.write(*self.health.placement.recording(own))

    async def _forget_removed_services(self) -> None:
        """Forget that a removed service was stopped, so that a later one of its name starts."""
        own = self.health.own
        placement = self.health.placement
        is_recorded = own.may_lead and own.services == placement.services
        removed = sorted(placement.stopped - {*own.services, *self.companions})
        if is_recorded and removed:
            await self.write(*(Remember(STOPPED, name, "") for name in removed))

    # Failed checks.

    def _notice_lost_eligibility(self) -> None:
        """Note the members that have become ineligible since the last call, for `blame`."""
        for node_id, eligibility in self.raft.eligibility.items():
            ability = self.own.ability if node_id == self.raft.node_id else eligibility.ability
            if self._was_eligible.get(node_id, False) and not ability.is_eligible:
                self._unblamed.add(node_id)
            self._was_eligible[node_id] = ability.is_eligible and self.health.is_examined(node_id)

    async def blame(self) -> None:
        """Record a strike for each member that has become unfit, unless all nodes share that."""
        still_members = self._unblamed & self.health.members
        # Only the end of an installation shows whether the member has failed.
        installing = set(filter(self.health.is_installing, still_members))
        self._unblamed = installing | set(filter(self.health.has_failed, still_members))
        for node_id in sorted(self._unblamed - installing):
            failed = self.raft.eligibility.get(node_id, UNKNOWN).failed
            if failed.fatal or failed.obstacles:
                extent = _Extent.ITS_OWN  # It lacks something, such as its guard or a file.
            else:
                extent = self._extent_of_failure(node_id, by_weight=False)
            if extent is not _Extent.OPEN:
                self._unblamed.discard(node_id)
            if extent is _Extent.ITS_OWN:
                await self.note_strike(node_id, is_suspect=True)
        await self._record_weight()

    def _extent_of_failure(self, node_id: str, *, by_weight: bool) -> _Extent:
        """Compare the node's last runs of `can_run` with those of the other servers."""
        health = self.health
        extent = _Extent.SHARED
        for other in {health.node_id, *health.connected()} - {node_id}:
            report = health.report_of(other)
            if report is None or not report.may_lead:
                continue
            if report.reason and report.latest is None:
                continue  # It is unfit too, and has no runs to compare.
            if not health.are_comparable(other, node_id):
                extent = _Extent.OPEN
            elif fails_less(report.latest, health.latest_of(node_id), by_weight=by_weight):
                return _Extent.ITS_OWN
        return extent

    async def _record_weight(self) -> None:
        """Count a weighted check that begins to fail here as a strike, if it costs the first place.

        That delays the failback, and ends the effect of an operator's switchover.
        """
        own = self.own
        weight = own.failed.weight
        extent = self._extent_of_failure(self.raft.node_id, by_weight=True)
        has_failed = weight > self._judged_weight and extent is _Extent.ITS_OWN
        has_recovered = weight < self._judged_weight
        # While the extent is open, the old weight stays, so the next call judges the failure again.
        if extent is not _Extent.OPEN or has_recovered:
            self._judged_weight = weight
        ahead = self._voters_ahead_of(own)
        if not has_failed:
            self.overtakers &= ahead
            return
        self.overtakers = ahead
        if ahead:
            await self.note_strike(self.raft.node_id, is_suspect=False)

    def _voters_ahead_of(self, own: Eligibility) -> set[str]:
        """Return the voters with a higher priority that are eligible, or no less able."""
        return {
            node_id
            for node_id, other in self.raft.eligibility.items()
            if node_id in self.raft.log.configuration.voters
            and other.ability >= min(own.ability, Ability.SUSPECT)
            and other.priority > own.priority
        }

    # Failed services.

    async def service_failed(self) -> None:
        """Record that a service with `on_failure: yield` has failed on this leader."""
        await self.note_strike(self.raft.node_id, is_suspect=True)
        self.has_yielded = True
        self.health.notify()

    async def give_up(self, service: str) -> None:
        """Record that a service with `on_failure: auto` keeps failing on this leader.

        This node is then suspect until `_record_recoveries` clears it. So the services move to a
        node that has not given up on the service. Once all nodes have given up, they stay.
        """
        health = self.health
        attempts = health.placement.attempts.get(service, Attempts())
        more = attempts.with_node(health.node_id, health.own.settings)
        if more != attempts:
            await self.note_strike(health.node_id, is_suspect=False)
            await self.write(more.stored_for(service))
        self.to_move.add(service)
        health.notify()

    async def _record_recoveries(self) -> None:
        """Forget who has given up on a service, once that says nothing about the present."""
        health = self.health
        if self.services().has_no_failure:
            self.to_move = set()
            self.has_yielded = False
        for name, attempts in health.placement.attempts.items():
            if name not in self.existing:
                await self.write(Attempts().stored_for(name))
            elif self._has_worked_for_long(name):
                # Nothing shows that those nodes are repaired, so they must not preempt this one.
                untested = sorted(attempts.nodes.keys() - {health.node_id})
                passed_over = [Remember(PASSED_OVER, each, YES) for each in untested]
                await self.write(*passed_over, Attempts().stored_for(name))
            elif reconfigured := self._reconfigured_since(attempts):
                # Otherwise, undoing a push would revive the failure, and move the services at once.
                await self.write(attempts.without(reconfigured).stored_for(name))

    def _has_worked_for_long(self, service: str) -> bool:
        """Return whether the service has run here for long enough to count as repaired."""
        node_id = self.raft.node_id
        strikes = self.health.placement.strikes.get(node_id, Strikes())
        has_given_up = service in self.health.failed_services(node_id)
        needed_ms = strikes.recovery_ms(self._now_ms(), has_given_up=has_given_up)
        return self.services().running_seconds(service) * 1000 >= needed_ms

    def _reconfigured_since(self, attempts: Attempts) -> list[str]:
        """Return the nodes whose configuration has changed since they gave up."""
        return [
            node_id
            for node_id, digest in attempts.nodes.items()
            if (report := self.health.report_of(node_id)) and report.settings != digest
        ]
