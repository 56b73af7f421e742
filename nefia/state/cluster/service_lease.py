"""What the leader's services leave to their successors on other nodes (SPEC 9)."""

from __future__ import annotations

from collections.abc import Iterable

from nefia.raft.timing import epoch_of
from nefia.state.commands import AcquireTenure, PledgeTenure, ReleaseTenure, Remember
from nefia.state.limits import MAX_MEMORIES, RESERVED_MEMORIES
from nefia.state.records import Counters, Memory, Outcome, Refusal, TimeOutcome
from nefia.state.tables import Table

OWN_PREFIX = "/"
"""Of the names under which nefia itself remembers something (`state.cluster.placement`): no
service has one."""
_PLEDGE = (f"{OWN_PREFIX}pledge", "acquired")
"""Where the pledge stands: a record of its own kind could not be read by older versions."""


class ServiceLease:
    """`term` and `held`: `tenure_term` and `tenure_held` of `Counters`.

    In `table` is what services have learned, by service and key, at most `MAX_MEMORIES`; and the
    guard's pledge for the tenure of `term`.
    """

    def __init__(self, counters: Counters, memories: Iterable[Memory]) -> None:
        self.term = counters.tenure_term
        self.held = counters.tenure_held
        self.table: Table[tuple[str, str], Memory] = Table(
            ((each.service, each.key), each) for each in memories
        )
        self.own_changes = 0
        """How often something under `OWN_PREFIX` has changed, so that nobody looks in vain."""

    @property
    def pledge(self) -> str:
        """That came with the last `acquired`; empty if none did."""
        memory = self.table.records.get(_PLEDGE)
        return memory.value if memory else ""

    @property
    def acquired_ms(self) -> int:
        """When that pledge was given, in cluster time; 0 if there is none."""
        memory = self.table.records.get(_PLEDGE)
        return memory.time_ms if memory else 0

    def is_released_for(self, term: int) -> bool:
        """Whether the leader of `term` has nobody to wait for. Asked as `pledge_for` is."""
        return not self.held and epoch_of(term) == epoch_of(self.term)

    def pledge_for(self, term: int) -> str:
        """Whose proof tells the leader of `term` that all tenures before its own are over.

        To be asked once an entry of that term is applied: only then is the last `acquired` known.
        Empty if only time can tell. `recover` may have lost the last `acquired`, so it is so for
        the first tenure of an epoch.
        """
        return self.pledge if epoch_of(self.term) == epoch_of(term) else ""

    def acquire(self, command: AcquireTenure | PledgeTenure, now: int) -> Outcome:
        """Terms in the log never go back, and neither does this."""
        self.term, self.held = max(self.term, command.term), True
        pledge = command.pledge if isinstance(command, PledgeTenure) else ""
        self._note(_PLEDGE, pledge, now)
        return TimeOutcome()

    def release(self, command: ReleaseTenure, _: int) -> Outcome:
        if command.term < self.term:
            return Refusal("conflict", f"Term {self.term} has the services.")
        self.held = False
        return TimeOutcome()

    def remember(self, command: Remember, now: int) -> Outcome:
        place = command.service, command.key
        is_own = command.service.startswith(OWN_PREFIX)
        self.own_changes += is_own
        most = MAX_MEMORIES + (RESERVED_MEMORIES if is_own else 0)
        is_new = command.value and place not in self.table.records
        if is_new and len(self.table.records) >= most:
            return Refusal("overloaded", f"{most} things are remembered already.")
        self._note(place, command.value, now)
        return TimeOutcome()

    def _note(self, place: tuple[str, str], value: str, now: int) -> None:
        """An empty value is none."""
        if value:
            self.table.put(place, Memory(*place, value, now))
        elif place in self.table.records:
            self.table.remove(place)

    def remembered(self, service: str) -> dict[str, str]:
        """What `service` has learned, by key in order."""
        return {key: each.value for (name, key), each in self.in_order() if name == service}

    def in_order(self) -> list[tuple[tuple[str, str], Memory]]:
        return sorted(self.table.records.items())
