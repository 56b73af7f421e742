"""The key-value store, in which a service leaves its progress to the next leader.

*Fencing.* Suppose that the importer of term 5 is frozen just before it stores its cursor, and that
the importer of term 6 gets far ahead. The first one wakes up and writes, and its daemon forwards
the write to the new leader. The write says that it is of term 5, but lands in an entry of term 6,
so it is refused. A planned stop ends the services before the term, so their last writes still work.

A restore replaces the state within a term, and the next election follows a moment later. In between
only the epoch shows that the running services know a state that is gone (`raft.timing`).

*Versions* are drawn from the counter of the tasks' tokens. It never goes back, and jumps to a new
epoch whenever acknowledged changes are given up, so no version is ever issued twice.
"""

from collections.abc import Iterable
from itertools import takewhile
from typing import Protocol

from nefia.raft.timing import epoch_of
from nefia.state import footprint
from nefia.state.commands import DeleteValue, PutValue
from nefia.state.limits import MAX_KV_BYTES, MAX_KV_KEYS
from nefia.state.records import KeyValue, KvOutcome, KvRefusal, Outcome
from nefia.state.tables import SortedTable, page_of


class Tokens(Protocol):
    """The counter from which versions are drawn."""

    last_token: int


class KvStore:
    """All keys with their values. Only `table` is replicated."""

    def __init__(self, records: Iterable[KeyValue], tokens: Tokens) -> None:
        self.table: SortedTable[KeyValue] = SortedTable((each.key, each) for each in records)
        self.footprint_bytes = sum(map(footprint.of_key_value, self.table.records.values()))
        """The bytes that the keys count against the state limit."""
        self.entry_term = 0
        """The term of the entry that is being applied."""
        self._tokens = tokens

    # Commands.

    def put(self, command: PutValue, _: int) -> Outcome:
        if refusal := self.refusal(command):
            return refusal
        record = KeyValue(command.key, command.value, self._tokens.last_token + 1)
        if not self.store(record):
            return KvRefusal(
                "overloaded",
                f"The store has {len(self.table.records)} keys, which count {self.footprint_bytes} "
                f"bytes. At most {MAX_KV_KEYS} and {MAX_KV_BYTES} are allowed.",
            )
        self._tokens.last_token = record.version
        return KvOutcome(record.version)

    def delete(self, command: DeleteValue, _: int) -> Outcome:
        if refusal := self.refusal(command):
            return refusal
        record = self.find(command.key)
        if isinstance(record, KvRefusal):
            return record
        self.table.remove(record.key)
        self.footprint_bytes -= footprint.of_key_value(record)
        return KvOutcome(record.version)

    def store(self, record: KeyValue) -> bool:
        """Store `record` and return True, unless that would exceed the store's fixed bounds."""
        records = self.table.records
        footprint_bytes = self.footprint_bytes + self.growth_bytes(record)
        has_too_many = record.key not in records and len(records) >= MAX_KV_KEYS
        if has_too_many or footprint_bytes > MAX_KV_BYTES:
            return False
        self.footprint_bytes = footprint_bytes
        self.table.put(record.key, record)
        return True

    # The conditions of a write.

    def refusal(self, write: PutValue | DeleteValue) -> KvRefusal | None:
        """Return the refusal of a write whose term or version does not hold, else None.

        The term comes first. A deposed writer that was told of a conflict would read the key again
        and retry for ever.
        """
        return self._wrong_term(write.term) or self._wrong_version(write.key, write.if_version)

    def _wrong_term(self, term: int | None) -> KvRefusal | None:
        if term is None:
            return None
        if epoch_of(term) < epoch_of(self._tokens.last_token):
            return KvRefusal(
                "lease_lost", f"The write is from term {term}, and the state was restored since."
            )
        if term != self.entry_term:
            return KvRefusal(
                "lease_lost",
                f"The write is from term {term}, but the cluster is in term {self.entry_term}.",
            )
        return None

    def _wrong_version(self, key: str, expected: int | None) -> KvRefusal | None:
        if expected is None:
            return None
        record = self.table.records.get(key)
        version = record.version if record else 0
        if version == expected:
            return None
        if record is None:
            return KvRefusal("conflict", f'There is no key "{key}" with the version {expected}.')
        if expected == 0:
            return KvRefusal("conflict", f'The key "{key}" exists, with the version {version}.')
        return KvRefusal("conflict", f'The key "{key}" has the version {version}, not {expected}.')

    def growth_bytes(self, new: KeyValue | PutValue) -> int:
        """Return by how much the store grows with this value. It may be negative."""
        old = self.table.records.get(new.key)
        old_bytes = footprint.of_key_value(old) if old else 0
        return footprint.of_key_value(new) - old_bytes

    # Reading.

    def find(self, key: str) -> KeyValue | KvRefusal:
        return self.table.records.get(key) or KvRefusal("not_found", f'There is no key "{key}".')

    def page(self, prefix: str, limit: int, cursor: str) -> tuple[tuple[KeyValue, ...], str | None]:
        """Return a page of the keys with this prefix, and the cursor of the next page or None.

        A page may end early (see `page_of`). Raises InvalidArgument.
        """
        if cursor < prefix:
            following = self.table.keys.irange(prefix, inclusive=(True, True))
        else:
            following = self.table.keys.irange(cursor, inclusive=(False, True))
        keys = takewhile(lambda key: key.startswith(prefix), following)
        page, more = page_of(map(self.table.records.__getitem__, keys), limit)
        return page, page[-1].key if more else None
