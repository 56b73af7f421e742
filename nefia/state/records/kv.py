"""The record of the key-value store."""

from nefia.state import limits, validation
from nefia.state.records.record import Record, Restore, Stored, Value, size_in_answer
from nefia.state.validation import between


class KeyValue(Value, Record, frozen=True):
    """A key with its value."""

    stored = Stored("key_value", type_byte=210, level=9, key=("key",), restore=Restore.REPLACE)

    key: str
    value: str
    version: int
    """The token that its last put has drawn (`Counters.last_token`)."""

    def check(self) -> None:
        validation.kv_key(self.key)
        validation.kv_value(self.value)
        between("version", self.version, 1, limits.MAX_COUNTED)

    @property
    def answer_bytes(self) -> int:
        return size_in_answer(self.key, self.value)
