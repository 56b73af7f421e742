"""The commands of the key-value store."""

from nefia.state import limits, validation
from nefia.state.commands.command import Command
from nefia.state.validation import between


class PutValue(Command, frozen=True, tag=210):
    """Gives a key a value and a new version."""

    action = "kv_put"
    level = 9
    may_differ = frozenset({"term"})  # The next leader's service may repeat a request.

    key: str
    value: str
    if_version: int | None = None
    """The version that the key must have, where 0 means that it is absent. None accepts any."""
    term: int | None = None
    """The term in which the writer was started. None makes the write unfenced."""

    def check(self) -> None:
        _check_write(self)
        validation.kv_value(self.value)

    @property
    def ends_later(self) -> bool:
        return True


class DeleteValue(Command, frozen=True, tag=211):
    """Removes a key. The fields are those of `PutValue`."""

    action = "kv_delete"
    level = 9
    may_differ = frozenset({"term"})

    key: str
    if_version: int | None = None
    term: int | None = None

    def check(self) -> None:
        _check_write(self)

    @property
    def ends_later(self) -> bool:
        return True


class PutValueInSlot(PutValue, frozen=True, tag=212):
    """A put whose answer is kept only until the next write of its slot (`state.slots`)."""

    level = 10
    may_differ = frozenset({"term", "slot", "counter"})  # Its request id repeats it, with no slot.

    slot: str = ""
    """The name that the writer has given its slot."""
    counter: int = 0
    """The number of this write within the slot."""

    def check(self) -> None:
        super().check()
        validation.slot(self.slot, self.counter)


class DeleteValueInSlot(DeleteValue, frozen=True, tag=213):
    """A delete within a slot. The added fields are those of `PutValueInSlot`."""

    level = 10
    may_differ = PutValueInSlot.may_differ

    slot: str = ""
    counter: int = 0

    def check(self) -> None:
        super().check()
        validation.slot(self.slot, self.counter)


def _check_write(write: PutValue | DeleteValue) -> None:
    validation.kv_key(write.key)
    if write.if_version is not None:
        between("if_version", write.if_version, 0, limits.MAX_COUNTED)
    if write.term is not None:
        between("term", write.term, 0, limits.MAX_COUNTED)
