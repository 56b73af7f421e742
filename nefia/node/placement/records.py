"""Keeps the replicated record of what has gone wrong lately (`state.cluster.placement`)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio
from attrs import evolve

from nefia.api.remarks import causes
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.node.leader_services import LeaderServices
from nefia.node.placement.member_health import MemberHealth
from nefia.node.placement.rule import fails_less
from nefia.node.replication.replica import Replica
from nefia.raft.leader_preference import UNKNOWN, Ability, Eligibility
from nefia.state.cluster.placement import (
    CALLED,
    FAULTS,
    NODE,
    PASSED_OVER,
    SERVED,
    STOPPED,
    YES,
    Attempts,
    Faults,
    text_of,
)
from nefia.state.commands import Remember
from nefia.state.records import unless_refused

WRITE_SECONDS = 0.5
"""The time allowed for recording something. A transfer then goes ahead without it."""
ONE_FAULT_MS = 5_000
"""Failures of one node within this time count as one."""


class PlacementRecords:
    """Only a leader uses it. The public fields mean what they do in `rule`."""

    def __init__(
        self,
        replica: Replica,
        health: MemberHealth,
        clock: NodeClock,
        services: Callable[[], LeaderServices],
    ) -> None:
        self.replica, self.raft, self.health = replica, replica.raft, health
        self._clock, self.services = clock, services
        self._begin_term(0)

    def _begin_term(self, term: int) -> None:
        self.to_move, self.has_yielded = set[str](), False
        self.overtakers, self.onward = set[str](), ""
        self._term = term
        self._could_serve: dict[str, bool] = {}
        """For each member, whether it was eligible at the last check."""
        self._unblamed: set[str] = set()
        """The members that have become unfit, until it is known if all nodes share that."""
        self._lost_weight = self.health.own.failed.weight
        """This node's `FailedChecks.weight` when it was last judged."""

    @property
    def own(self) -> Eligibility:
        """This node's eligibility. A leader that runs all its services is not suspect.

        Nor does it lack a service that it has just dropped, however long it takes to record that.
        Nor do its failures count while it installs a push, which may be their remedy.
        """
        node_id, services = self.raft.node_id, self.services()
        own = self.raft.eligibility.get(node_id, UNKNOWN)
        lacks_services = own.ability is Ability.UNFIT and not self.health.own.reason
        has_dropped_them = lacks_services and self._could_serve.get(node_id, False)
        works = own.ability is Ability.SUSPECT and (services.has_no_failure or services.is_held)
        # A hub whose clock is behind runs, but cannot call its clients.
        if has_dropped_them or (works and not isinstance(own.cause, causes.ClockWrong)):
            return evolve(own, ability=Ability.FIT, cause=None, drift="")
        return own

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

    async def begin(self) -> None:
        """Record a failure for a previous leader that never released its tenure.

        A transfer target that did not become the leader has failed too. In a resumed term nobody
        has: the tenure is this node's own, and no target was told to campaign.
        """
        if not (is_resumed := self._term == self.raft.term):
            self._begin_term(self.raft.term)
        machine = await self.replica.inherited_state()
        self.health.reload_state()
        served, node_id = self.health.placement.served, self.raft.node_id
        called, _, onward = self.health.placement.called.partition(" ")
        self.onward = onward if called == node_id else ""
        serves = node_id if self.own.ability.is_eligible else ""
        async with trio.open_nursery() as nursery:  # A second entry would delay the services.
            if machine.service_lease.held and served and not is_resumed:
                has_resigned = isinstance(self.raft.campaign_cause, causes.ToldToCampaign)
                nursery.start_soon(partial(self.note_fault, served, is_suspect=has_resigned))
            elif called not in ("", node_id) and not is_resumed:
                nursery.start_soon(partial(self.note_fault, called, is_suspect=True))
            if called:
                nursery.start_soon(self.write, Remember(SERVED, CALLED, ""))
            if served != serves:
                nursery.start_soon(self.write, Remember(SERVED, NODE, serves))

    async def update(self) -> None:
        own_id = self.raft.node_id
        if self.health.placement.served != own_id and self.services().is_serving:
            await self.write(Remember(SERVED, NODE, own_id))
        await self._record_services()
        await self._record_recoveries()
        await self._forget_removed_services()
        members = self.raft.log.configuration.ids
        if forgotten := self.health.placement.forgetting(members):
            await self.write(*forgotten)
        for node_id, eligibility in self.raft.eligibility.items():
            ability = (self.own if node_id == own_id else eligibility).ability
            could, can = self._could_serve.get(node_id, False), ability.is_eligible
            if could and not can:
                self._unblamed.add(node_id)
            self._could_serve[node_id] = can and self.health.is_examined(node_id)
        await self.blame()

    async def blame(self) -> None:
        """Record a fault for each member that has become unfit, unless all nodes share that."""
        health = self.health
        self._unblamed = set(filter(health.has_failed, self._unblamed & health.members))
        for node_id in sorted(self._unblamed):
            failed = self.raft.eligibility.get(node_id, UNKNOWN).failed
            is_shared = not (failed.fatal or failed.obstacles) and self._is_shared(node_id)
            if is_shared is not None:
                self._unblamed.discard(node_id)
            if is_shared is False:
                await self.note_fault(node_id, is_suspect=True)
        await self._record_weight()

    def _is_shared(self, node_id: str, *, by_weight: bool = False) -> bool | None:
        """Return whether `can_run` goes no better on any other server; None if that is open."""
        health = self.health
        others = [
            other
            for other in {health.node_id, *health.connected()} - {node_id}
            if (it := health.report_of(other)) and it.may_lead and (it.latest or not it.reason)
        ]
        known = [other for other in others if health.are_comparable(other, node_id)]
        latest = health.latest_of(node_id)
        if any(fails_less(health.latest_of(it), latest, by_weight=by_weight) for it in known):
            return False
        return True if known == others else None

    async def _record_weight(self) -> None:
        """Count a weighted check that begins to fail here as a fault, if it costs the first place.

        That delays the failback, and ends the effect of an operator's switchover.
        """
        own, raft = self.own, self.raft
        ahead = {
            node_id
            for node_id, it in raft.eligibility.items()
            if node_id in raft.log.configuration.voters
            and it.ability >= min(own.ability, Ability.SUSPECT)
            and it.priority > own.priority
        }
        is_shared = self._is_shared(raft.node_id, by_weight=True)
        has_failed = own.failed.weight > self._lost_weight and is_shared is False
        if is_shared is not None or own.failed.weight < self._lost_weight:
            self._lost_weight = own.failed.weight
        self.overtakers = ahead if has_failed else ahead & self.overtakers
        if has_failed and ahead:
            await self.note_fault(raft.node_id, is_suspect=False)

    async def _record_services(self) -> None:
        """Record this node's services as those that every eligible node must have.

        This requires that the node is eligible, that it was eligible until its list changed, or
        that all voters which may lead have the same list.
        """
        own, node_id = self.health.own.services, self.raft.node_id
        if own == self.health.placement.services:
            return
        is_eligible = self.own.ability.is_eligible or self._could_serve.get(node_id, False)
        if is_eligible or self.health.all_have(own):
            await self.write(*self.health.placement.recording(own))

    async def _record_recoveries(self) -> None:
        """End the attempts of each service that has run here for long, or is gone.

        A node's attempt also ends with its configuration. Otherwise, undoing a push would revive
        the failure, and move the services at once.
        """
        services, health = self.services(), self.health
        if services.has_no_failure:
            self.to_move, self.has_yielded = set(), False
        faults = health.placement.faults.get(health.node_id, Faults())
        for name, attempts in health.placement.attempts.items():
            has_given_up = name in health.failed_services(health.node_id)
            needed_ms = faults.recovery_ms(self._now_ms(), has_given_up=has_given_up)
            has_worked = services.running_seconds(name) * 1000 >= needed_ms
            if name not in (*health.placement.services, *health.own.services):
                await self.write(Attempts().stored_for(name))
            elif has_worked:
                # Nothing shows that those nodes are repaired, so they must not preempt this one.
                untested = sorted(attempts.nodes.keys() - {health.node_id})
                passed_over = [Remember(PASSED_OVER, each, YES) for each in untested]
                await self.write(*passed_over, Attempts().stored_for(name))
            elif changed := [
                node_id
                for node_id, digest in attempts.nodes.items()
                if (report := health.report_of(node_id)) and report.settings != digest
            ]:
                await self.write(attempts.without(changed).stored_for(name))

    async def _forget_removed_services(self) -> None:
        """Forget that a removed service was stopped, so that a later one of its name starts."""
        own, placement = self.health.own, self.health.placement
        is_recorded = own.may_lead and own.services == placement.services
        if is_recorded and (removed := sorted(placement.stopped - {*own.services})):
            await self.write(*(Remember(STOPPED, name, "") for name in removed))

    async def note_fault(self, node_id: str, *, is_suspect: bool) -> None:
        placement, now_ms = self.health.placement, self._now_ms()
        faults = placement.faults.get(node_id, Faults())
        is_same = faults.count and now_ms < faults.at_ms + ONE_FAULT_MS
        if is_same and (faults.suspect_until_ms > now_ms or not is_suspect):
            return
        if is_same:  # The same failure has turned out to be worse.
            faults = evolve(faults, count=faults.count - 1)
        more = faults.with_another(now_ms, is_suspect=is_suspect)
        commands = [Remember(FAULTS, node_id, text_of(more))]
        if node_id in (placement.served, self.raft.node_id):  # Priorities now count again.
            commands += [Remember(PASSED_OVER, it, "") for it in sorted(placement.passed_over)]
        await self.write(*commands)

    async def service_failed(self) -> None:
        """Record that a service with `on_failure: yield` has failed on this leader."""
        await self.note_fault(self.raft.node_id, is_suspect=True)
        self.has_yielded = True
        self.health.notify()

    async def give_up(self, service: str, *, has_run: bool) -> bool:
        """Record that a service with `on_failure: auto` keeps failing on this leader.

        That makes this node suspect until `_record_recoveries` ends that, so the services move to a
        node that has not given up on it. Once all have, they stay.

        Returns True if the later services may then start without this one. That is so if
        it `has_run` on some node that gave up, where `retry` would have left them running.
        """
        health = self.health
        attempts = health.placement.attempts.get(service, Attempts())
        more = attempts.with_node(health.node_id, health.own.settings, has_run=has_run)
        if more != attempts:
            await self.note_fault(health.node_id, is_suspect=False)
            await self.write(more.stored_for(service))
        self.to_move.add(service)
        health.notify()
        is_recorded = service in health.failed_services(health.node_id)
        return more.has_run and is_recorded
