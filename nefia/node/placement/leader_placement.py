"""What a leader does so that who leads can serve (SPEC 9): it hands over as
`raft.leader_preference` says.

It also writes down, in the replicated state (`state.cluster.placement`), which members fail,
and what operators
want: a node drained, a service stopped.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import structlog
import trio
from attrs import evolve

from nefia.base.clock import sleep
from nefia.base.errors import NefiaError, NotMember
from nefia.node.cluster.membership import Membership
from nefia.node.leader_tasks import MAINTENANCE, SERVICE
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.leader_preference import UNKNOWN, Ability, Contender, Fitness, rank, successor
from nefia.state.cluster.placement import (
    CALLED,
    DRAINED,
    FAULTS,
    NODE,
    PASSED_OVER,
    SERVED,
    STOPPED,
    YES,
    Faults,
    text_of,
)
from nefia.state.commands import Remember
from nefia.state.records import Refusal

LOOK_SECONDS = 1.0
HASTY_LOOK_SECONDS = 0.05
"""While this node cannot serve, and others only have to become level."""
RETRY_SECONDS = 1.0
"""From a hand-over that failed to the next."""
WRITE_SECONDS = 0.5
"""What writing something down may take before the hand-over goes on without it."""
ONE_FAULT_MS = 5_000
"""What fails again within so long is the same fault."""
MOVE_SECONDS = 30.0
"""How long `drain` waits until the leader has handed over; services may take a while to stop."""
RELIEF_SECONDS = 1.0
"""For so long a drained leader that runs services waits for a successor before it stops them."""

_log = structlog.get_logger("nefia.node")


class LeaderPlacement:
    """`run` it in the leadership scope. All else is for a leader too."""

    def __init__(self, membership: Membership, roster: MemberHealth) -> None:
        self._membership = membership
        self._roster = roster
        self._replica = membership.replica
        self._clock = membership.clock
        self._orders = trio.Lock()
        self._steady_since: dict[str, float] = {}
        """When each other voter was first seen fit and level, of those that have been since."""
        self._could_serve: dict[str, bool] = {}
        """By voter, at the last look."""
        self._is_behind = False
        """Whether something could not be written down since the last look."""

    # The loop.

    async def run(self) -> None:
        self._steady_since, self._could_serve = {}, {}
        await self._judge_predecessor()
        while True:
            changed = self._roster.changed
            await self._write_down()
            best = successor(self._own, self._contenders())
            if best is not None:
                await self._hand_over(best)
            elif self._own.ability is Ability.DRAINED:
                await self._stand_down()
            with self._clock.deadline_scope(self._clock.now() + self._pause_seconds):
                await changed.wait()

    @property
    def _pause_seconds(self) -> float:
        """Until the next look. Time alone changes something only while a better leader is there."""
        raft = self._replica.raft
        own = rank(raft.node_id, raft.fitness)
        others = raft.log.configuration.voters - {raft.node_id}
        if all(rank(other, raft.fitness) <= own for other in others):
            return LOOK_SECONDS if self._is_behind else math.inf
        return LOOK_SECONDS if self._own.ability.can_serve else HASTY_LOOK_SECONDS

    @property
    def _own(self) -> Fitness:
        """Whoever runs all services can run them, whatever became of it lately."""
        own = self._replica.raft.fitness.get(self._replica.raft.node_id, UNKNOWN)
        if own.ability is Ability.SUSPECT and self._membership.services().all_run:
            return Fitness(Ability.FIT, own.priority)
        return own

    @property
    def may_be_relieved(self) -> bool:
        """Whether a voter that is heard would lead better, once it is level."""
        heard = self._membership.counting(self._clock.now())
        others = [evolve(c, is_level=c.node_id in heard) for c in self._contenders()]
        return successor(self._own, others) is not None

    def _contenders(self) -> list[Contender]:
        now, raft = self._clock.now(), self._replica.raft
        level = frozenset(filter(self._roster.is_examined, self._membership.level(now)))
        contenders = []
        for voter in sorted(raft.log.configuration.voters - {raft.node_id}):
            fitness = raft.fitness.get(voter, UNKNOWN)
            if voter in level and fitness.ability is Ability.FIT:
                since = self._steady_since.setdefault(voter, now)
            else:
                since = math.inf
                self._steady_since.pop(voter, None)
            contenders.append(
                Contender(
                    node_id=voter,
                    fitness=fitness,
                    is_level=voter in level,
                    steady_seconds=now - since,
                    patience_seconds=self._patience_seconds(voter),
                )
            )
        return contenders

    def _patience_seconds(self, voter: str) -> float:
        duty = self._roster.duty
        if voter in duty.passed_over:
            return math.inf
        return duty.faults.get(voter, Faults()).patience_ms(self._now_ms()) / 1000

    async def _hand_over(self, to: Contender) -> None:
        own = self._own
        reason = own.reason or "a service does not work here"
        if own.ability is to.fitness.ability:
            reason = f"{to.node_id} has the higher priority"
        _log.info("leader_makes_way", to=to.node_id, reason=reason)
        # If it cannot win, this node does not lead any more when that shows.
        await self._write(Remember(SERVED, CALLED, to.node_id))
        try:
            await self._membership.transfer(to.node_id, reason)
        except NefiaError as error:
            _log.warning("hand_over_failed", to=to.node_id, reason=error.message)
            await self._write(Remember(SERVED, CALLED, ""))
            await sleep(self._clock, RETRY_SECONDS)

    async def _stand_down(self) -> None:
        """Drained, and nobody is there to take over: services end all the same."""
        services = self._membership.services()
        if not services.is_serving:
            return
        await sleep(self._clock, RELIEF_SECONDS)
        own = self._own
        if own.ability is Ability.DRAINED and successor(own, self._contenders()) is None:
            await services.stand_down("this node is drained")
            self._replica.resign("it is drained, and has stopped its services")

    # What it writes down.

    async def _write(self, *commands: Remember) -> None:
        """Soon, or not at all: the next look finds it undone."""
        is_done = False
        with self._clock.deadline_scope(self._clock.now() + WRITE_SECONDS), suppress(NefiaError):
            for command in commands:
                await self._commit(command)
            is_done = True
        self._is_behind |= not is_done
        self._roster.look()

    async def _commit(self, command: Remember) -> None:
        """Raises what `Replica.change` does, and its refusal."""
        outcome = await self._replica.change(command)
        if isinstance(outcome, Refusal):
            raise outcome.to_error()

    def _now_ms(self) -> int:
        return self._replica.cluster_ms(self._clock.now())

    async def _judge_predecessor(self) -> None:
        """Whoever served last, and never said that it has stopped, has failed; so has one for whom
        the services were stopped in vain."""
        while True:
            with suppress(NefiaError):
                machine = await self._replica.read()
                break
            await sleep(self._clock, RETRY_SECONDS)
        self._roster.look()
        served, node_id = self._roster.duty.served, self._replica.raft.node_id
        called = self._roster.duty.called
        if machine.succession.held and served:
            await self._note_fault(served, is_suspect=False)
        elif called not in ("", node_id):
            await self._note_fault(called, is_suspect=True)
        if called:
            await self._write(Remember(SERVED, CALLED, ""))
        serves = node_id if self._own.ability.can_serve else ""
        if served != serves:
            await self._write(Remember(SERVED, NODE, serves))

    async def _write_down(self) -> None:
        self._is_behind, own_id = False, self._replica.raft.node_id
        if self._roster.duty.served != own_id and self._membership.services().is_serving:
            await self._write(Remember(SERVED, NODE, own_id))
        await self._write_services()
        members = self._replica.raft.log.configuration.ids
        if forgotten := self._roster.duty.forgetting(members):
            await self._write(*forgotten)
        for node_id, fitness in self._replica.raft.fitness.items():
            could, can = self._could_serve.get(node_id, False), fitness.ability.can_serve
            if could and not can and self._roster.has_failed(node_id):
                await self._note_fault(node_id, is_suspect=True)
            self._could_serve[node_id] = can and self._roster.is_examined(node_id)

    async def _write_services(self) -> None:
        """Those of this node become what every node has to have: it can serve, or could until its
        list was changed; or all that may lead have the same."""
        own, node_id = self._roster.own.services, self._replica.raft.node_id
        if own == self._roster.duty.services:
            return
        fits = self._own.ability.can_serve or self._could_serve.get(node_id, False)
        if fits or self._roster.all_have(own):
            await self._write(*self._roster.duty.recording(own))

    async def _note_fault(self, node_id: str, *, is_suspect: bool) -> None:
        duty, now_ms = self._roster.duty, self._now_ms()
        faults = duty.faults.get(node_id, Faults())
        is_same = faults.count and now_ms < faults.at_ms + ONE_FAULT_MS
        if is_same and (faults.suspect_until_ms > now_ms or not is_suspect):
            return
        if is_same:  # only worse than it looked
            faults = evolve(faults, count=faults.count - 1)
        more = faults.with_another(now_ms, is_suspect=is_suspect)
        commands = [Remember(FAULTS, node_id, text_of(more))]
        if node_id in (duty.served, self._replica.raft.node_id):  # the next failure of a leader
            commands += [Remember(PASSED_OVER, other, "") for other in sorted(duty.passed_over)]
        await self._write(*commands)

    async def service_failed(self) -> None:
        """One of this leader's that is better run elsewhere (`on_failure: yield`)."""
        await self._note_fault(self._replica.raft.node_id, is_suspect=True)
        self._roster.stir()

    # What operators want.

    async def transfer(self, to: str | None, reason: str) -> dict[str, Any]:
        """As `Membership.transfer`; the priority of who leads now does not bring it back.

        To who leads already: nothing happens, and there are no phases.
        """
        self._replica.require_leader()
        if to == self._replica.raft.node_id:
            return {"leader_id": to, "term": self._replica.raft.term, "phases": {}}
        target, _ = await self._membership.require_successor(to, able=True)
        node_id, passed_over = self._replica.raft.node_id, self._roster.duty.passed_over
        await self._write(Remember(PASSED_OVER, node_id, YES))
        try:
            # Who asks for it vouches for it: else it would hand back at once.
            against = (FAULTS, self._roster.duty.faults), (PASSED_OVER, passed_over)
            await self._write(*[Remember(of, target, "") for of, who in against if target in who])
            return await self._membership.transfer(to, reason)
        except NefiaError:
            await self._write(Remember(PASSED_OVER, node_id, ""))
            raise

    async def drain(self, node_id: str, reason: str, *, force: bool) -> dict[str, bool]:
        """Keep services off a member, and leadership unless it alone can have it, until `resume`.

        If it leads now, this returns when its services are over. Raises NotMember and CannotServe.
        """
        self._replica.require_leader()
        self._require_member(node_id)
        async with self._orders:
            await self._replica.read()
            self._roster.look()
            if node_id in self._roster.duty.drained:
                return {"changed": False}
            if not force:
                self._membership.check_services_without(node_id)
            await self._order(Remember(DRAINED, node_id, YES), f"{node_id} is drained", reason)
        raft = self._replica.raft
        ends = self._membership.services().is_serving or successor(self._own, self._contenders())
        if node_id == raft.node_id and ends:
            term = raft.term
            await self._membership.until(lambda: not raft.leader or raft.term > term, MOVE_SECONDS)
        return {"changed": True}

    async def resume(self, node_id: str, reason: str) -> dict[str, bool]:
        """Raises NotMember."""
        self._replica.require_leader()
        self._require_member(node_id)
        async with self._orders:
            await self._replica.read()
            self._roster.look()
            if node_id not in self._roster.duty.drained:
                return {"changed": False}
            await self._order(Remember(DRAINED, node_id, ""), f"{node_id} serves again", reason)
        return {"changed": True}

    async def want_service(self, name: str, *, runs: bool, reason: str) -> dict[str, Any]:
        """Have it stopped, or started, on whichever node leads. Committed first, and done then.

        Raises NotFound.
        """
        self._replica.require_leader()
        services = self._membership.services()
        services.view(name)
        async with self._orders:
            await self._replica.read()
            self._roster.look()
            changed = runs == (name in self._roster.duty.stopped)
            if changed:
                value, what = ("", "started") if runs else (YES, "stopped")
                detail = f"an operator has {what} {name}"
                await self._order(Remember(STOPPED, name, value), detail, reason)
        await services.settle(name)
        return {"changed": changed, "service": services.view(name)}

    async def _order(self, command: Remember, detail: str, reason: str) -> None:
        """Raises as `_commit` does."""
        await self._commit(command)
        self._roster.look()
        kind = MAINTENANCE if command.service == DRAINED else SERVICE
        node_id = command.key if command.service == DRAINED else self._replica.raft.node_id
        await self._membership.chronicle.record(kind, node_id, detail, reason)

    def _require_member(self, node_id: str) -> None:
        if node_id not in self._replica.raft.log.configuration.ids:
            raise NotMember(
                f"{node_id} is no member of this cluster", hint="see nefia cluster members"
            )
