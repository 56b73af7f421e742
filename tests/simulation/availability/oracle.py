"""Watches a cluster while its faults last, and compares the results with the promises."""

import math
from collections import Counter, defaultdict

import trio

from nefia.state.cluster.placement import FIRST_SUSPICION_MS
from tests.simulation.availability.bounds import MAX_CUTS, MAX_MOVES, MAX_TURNS, RETURN_SECONDS
from tests.simulation.availability.faults import Kind
from tests.simulation.availability.truth import Truth, conditions_of
from tests.simulation.availability.world import LARGE_BYTES, FaultyWorld
from tests.simulation.checkers import Violation

LOOK_SECONDS = 0.05
WRITE_SECONDS = 0.5
"""The time between two writes to one leader. A disk or a link shows its fault only with changes."""
STAY_SECONDS = 6.0
"""How long all must go well before the oracle is satisfied."""
RELAPSE_SECONDS = FIRST_SUSPICION_MS / 1000 + STAY_SECONDS
"""The same after a move away from an unsteady link, whose node is soon trusted again."""


class Oracle:
    """It begins with a cluster at rest. `run` raises `Violation`."""

    def __init__(self, world: FaultyWorld) -> None:
        self._world = world
        self._lives, self._owner = world.serving(), world.owner
        self._term = max(world.checkers.leaders)
        self._may_stop = self._may_move = False
        """True once the present services have had a reason to, even if it has passed since."""
        self._start_over()

    def _start_over(self) -> None:
        """Restart all clocks and counts, because the faults or the members have changed."""
        world, now = self._world, trio.current_time()
        self._conditions, self._truth = conditions_of(world), Truth(world)
        self._changed_at = self._stopped_at = now
        self._writes_owed_at = self._services_owed_at = now
        self._written_at = -math.inf
        """When the latest write began that was acknowledged."""
        self._asked_at: dict[tuple[str, int], float] = {}
        self._cuts: dict[str, set[int]] = defaultdict(set)
        self._turns = Counter([world.checkers.leaders[self._term]])
        self._server = world.checkers.leaders[self._term]
        """The last leader, not counting the ineligible ones that only pass the lead on."""
        self._is_forced = False
        """True if an election has followed a timeout since that leader's."""
        self._lost_lead_at: dict[str, float] = {}
        self._moves = 0
        self._moved_at = now
        self._can_work = True
        self._note_reasons()
        world.journal.record("-", f"truth: {self._truth}")

    async def run(self) -> None:
        async with trio.open_nursery() as writes:
            while True:
                if conditions_of(self._world) != self._conditions:
                    self._start_over()
                self._can_work = self._truth.can_work()
                self._check_stops()
                self._check_turns()
                self._check_delays()
                self._start_writes(writes)
                await trio.sleep(LOOK_SECONDS)

    async def satisfied(self) -> None:
        """Wait until the present faults have had the time to show a violation."""
        await trio.sleep(STAY_SECONDS)
        while not self._has_seen_enough():  # noqa: ASYNC110
            await trio.sleep(WRITE_SECONDS)
        outcome = "stopped the services" if self._has_stopped else "moved nothing"
        self._world.journal.count(f"faults that {outcome if self._can_work else 'left none able'}")

    @property
    def _has_stopped(self) -> bool:
        return self._stopped_at > self._changed_at

    def _has_seen_enough(self) -> bool:
        truth = self._truth
        # The last cut that may interrupt, and one more.
        flapping = max(((MAX_CUTS + 1) * f.round_seconds for f in truth.flaps), default=0.0)
        seconds = trio.current_time() - self._changed_at
        rounds = (each.round_seconds for each in truth.flaps if each.kind is Kind.TURNS)
        if trio.current_time() < self._moved_at + MAX_CUTS * max(rounds, default=0.0):
            return False  # The lead may be about to move again.
        if not self._can_work:
            return seconds >= STAY_SECONDS + (0 if self._may_move else truth.bounds.services)
        stay = RELAPSE_SECONDS if truth.is_unsteady and self._has_stopped else STAY_SECONDS
        is_calm = self._written_at >= self._stopped_at + stay
        return is_calm and self._owner in truth.eligible and seconds >= flapping

    def _require(self, condition: bool, complaint: str) -> None:
        if not condition:
            raise Violation(f"{complaint} ({self._truth})")

    # Nothing moves without a reason.

    def _note_reasons(self) -> None:
        if self._owner and not self._truth.must_go_on(self._owner):
            self._may_stop = True
            self._may_move |= not self._truth.must_resume(self._owner)

    def _check_stops(self) -> None:
        world, old = self._world, self._owner
        if old and world.serving() != self._lives:
            self._require(self._may_stop, f"the services of {old} stop for no reason")
            self._owner = None
            if self._can_work:
                # Giving way after a cut belongs to that cut.
                self._cuts[old].add(world.cuts if self._truth.flaps else len(self._cuts[old]))
                cuts = len(self._cuts[old])
                self._require(cuts <= MAX_CUTS, f"{old} is interrupted {cuts} times")
        if self._owner is None:
            self._stopped_at = trio.current_time()
            if world.owner:
                self._lives, self._owner = world.serving(), world.owner
                self._may_stop = self._may_move = False
                self._note_reasons()
            elif not self._may_move:
                self._may_move = not self._truth.must_resume(world.checkers.leaders[self._term])

    def _check_turns(self) -> None:
        leaders = self._world.checkers.leaders
        for term in sorted(term for term in leaders if term > self._term):
            old, new, self._term = leaders[self._term], leaders[term], term
            if new == old:
                continue
            self._require(self._may_move or new == self._owner, f"{new} ousts {old} for no reason")
            # If every node keeps losing its majority, Raft elects whichever comes first.
            if self._can_work or not self._truth.is_unsteady:
                self._turns[new] += 1
                self._require(self._turns[new] <= MAX_TURNS, f"the lead bounces back to {new}")
            self._is_forced |= term not in self._world.handed_terms
            if new in self._truth.eligible:
                self._check_move(new)

    def _check_move(self, new: str) -> None:
        """Judge the moves that leaders have chosen. These count even if no node is able."""
        now = trio.current_time()
        old = self._server
        is_chosen = new != old and not self._is_forced and not self._world.switchovers
        self._server = new
        self._is_forced = False
        self._lost_lead_at[old] = now
        # Raft may keep electing a node that can never commit, which then has to resign each time.
        is_necessary = self._truth.may_commit(new) and not self._truth.may_commit(old)
        if not is_chosen or is_necessary:
            return
        self._moves += 1
        self._moved_at = now
        self._require(self._moves <= MAX_MOVES, f"the lead circulates, in {self._moves} moves")
        if old in self._truth.able and new not in self._truth.able:
            has_waited = now >= self._lost_lead_at.get(new, -math.inf) + RETURN_SECONDS
            self._require(has_waited, f"{old} hands the lead straight back to {new}")

    # A majority that can work does.

    def _check_delays(self) -> None:
        truth, now = self._truth, trio.current_time()
        if not self._can_work:
            self._writes_owed_at = now
        if not self._can_work or self._owner in truth.eligible:
            self._services_owed_at = now
        limit = truth.bounds.writes
        self._require(now - self._writes_owed_at <= limit, f"nothing commits for {limit:.1f} s")
        limit = truth.bounds.services_after_kill if truth.is_kill else truth.bounds.services
        self._require(now - self._services_owed_at <= limit, f"no services for {limit:.1f} s")

    def _start_writes(self, nursery: trio.Nursery) -> None:
        """A new leader gets a write at once, so that the oracle adds no delay of its own."""
        now = trio.current_time()
        for name in self._world.leaders():
            leadership = name, self._world.up[name].raft.term
            if now >= self._asked_at.get(leadership, -math.inf) + WRITE_SECONDS:
                self._asked_at[leadership] = now
                nursery.start_soon(self._write, name)

    async def _write(self, name: str) -> None:
        began = trio.current_time()
        if await self._world.write(name, LARGE_BYTES) and began >= self._changed_at:
            self._written_at = max(self._written_at, began)
            self._writes_owed_at = max(trio.current_time(), began + WRITE_SECONDS)
