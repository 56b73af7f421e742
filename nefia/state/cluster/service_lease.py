"""The replicated record of who runs the services, and the values they leave to the next leader.

A *tenure* is one period in which a leader may run the services. A new leader normally waits until
its predecessor's lease must have run out. This record can spare it the wait in two ways:

* The predecessor has *released* its tenure, after it stopped all services.
* The tenure has a *commitment*: the hash of a secret, which the predecessor's guard reveals as
  proof that the services have stopped (`base.commitment`).
"""

from collections.abc import Iterable

from nefia.raft.timing import epoch_of
from nefia.state.commands import AcquireTenure, PledgeTenure, ReleaseTenure, Remember
from nefia.state.limits import MAX_MEMORIES, RESERVED_MEMORIES
from nefia.state.records import Counters, Memory, Outcome, Refusal, TimeOutcome
from nefia.state.tables import Table

OWN_PREFIX = "/"
"""Marks the names under which nefia stores its own values. No service name starts with it."""
_COMMITMENT = (f"{OWN_PREFIX}pledge", "acquired")
"""The key of the guard's commitment. Older versions could not read a new kind of record for it."""


class ServiceLease:
    """The newest tenure, and the values that services have stored with `Remember`."""

    def __init__(self, counters: Counters, memories: Iterable[Memory]) -> None:
        self.term = counters.tenure_term
        """See `Counters.tenure_term`."""
        self.held = counters.tenure_held
        """See `Counters.tenure_held`."""
        self.table: Table[tuple[str, str], Memory] = Table(
            ((each.service, each.key), each) for each in memories
        )
        """The stored values by service and key, and the guard's commitment for the tenure of
        `term`."""
        self.own_changes = 0
        """Counts changes under `OWN_PREFIX`, so that readers can skip an unchanged state."""

    @property
    def commitment(self) -> str:
        """The guard's commitment for the newest tenure; empty if it gave none."""
        memory = self.table.records.get(_COMMITMENT)
        return memory.value if memory else ""

    @property
    def acquired_ms(self) -> int:
        """The cluster time of that commitment; 0 if there is none."""
        memory = self.table.records.get(_COMMITMENT)
        return memory.time_ms if memory else 0

    def is_released_for(self, term: int) -> bool:
        """Return True if the leader of `term` need not wait.

        Call it only after an entry of that term is applied, like `commitment_for`.
        """
        return not self.held and epoch_of(term) == epoch_of(self.term)

    def commitment_for(self, term: int) -> str:
        """Return the commitment whose proof tells the leader of `term` that earlier tenures ended.

        Call it only after an entry of that term is applied, because only then is the newest tenure
        known. An empty result means that the leader has to wait out the time. That is always so for
        the first tenure of an epoch, since `recover` may have lost the newest tenure's entry.
        """
        return self.commitment if epoch_of(self.term) == epoch_of(term) else ""

    def acquire(self, command: AcquireTenure | PledgeTenure, now: int) -> Outcome:
        """Record a new tenure. Like the terms in the log, `term` never decreases."""
        self.term, self.held = max(self.term, command.term), True
        commitment = command.pledge if isinstance(command, PledgeTenure) else ""
        self._store(_COMMITMENT, commitment, now)
        return TimeOutcome()

    def release(self, command: ReleaseTenure, _: int) -> Outcome:
        if command.term < self.term:
            return Refusal("conflict", f"Term {self.term} has the services.")
        self.held = False
        return TimeOutcome()

    def remember(self, command: Remember, now: int) -> Outcome:
        key = command.service, command.key
        is_own = command.service.startswith(OWN_PREFIX)
        if is_own:
            self.own_changes += 1
        most = MAX_MEMORIES + (RESERVED_MEMORIES if is_own else 0)
        is_new = command.value and key not in self.table.records
        if is_new and len(self.table.records) >= most:
            return Refusal("overloaded", f"Services have stored {most} values, which is the limit.")
        self._store(key, command.value, now)
        return TimeOutcome()

    def _store(self, key: tuple[str, str], value: str, now: int) -> None:
        """Store `value`, or delete the key if `value` is empty."""
        if value:
            self.table.put(key, Memory(*key, value, now))
        elif key in self.table.records:
            self.table.remove(key)

    def remembered(self, service: str) -> dict[str, str]:
        """Return the values that `service` has stored, ordered by key."""
        return {key: each.value for (name, key), each in self.in_order() if name == service}

    def in_order(self) -> list[tuple[tuple[str, str], Memory]]:
        return sorted(self.table.records.items())
