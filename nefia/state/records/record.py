"""The base classes of records, the immutable values that make up the replicated state.

Each class of record declares a `Stored`: how snapshots name it, what its key is, and what a restore
does with it. `KINDS` collects the classes, so the codec needs no list of its own.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from json.encoder import encode_basestring
from operator import attrgetter
from typing import Any, ClassVar

from attrs import field, frozen
from msgspec import Struct

from nefia.state.levels import level_of_fields

RECORD_OVERHEAD_BYTES = 2048
"""A record's size for the fixed bounds, without its free text: names, ids and index entries."""

ANSWER_OVERHEAD_BYTES = 400
"""A record's size in an answer, without its texts: keys, numbers and timestamps."""

MAX_JSON_BYTES_PER_CHARACTER = 6
"""A control character is `\\u0000` in JSON."""


def size_in_answer(*texts: str) -> int:
    """Return a record's size in an answer. In JSON each text adds quotes and a comma or colon."""
    escaped = encode_basestring("".join(texts)).encode(errors="backslashreplace")
    return ANSWER_OVERHEAD_BYTES + len(escaped) + 3 * len(texts)


class Value(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base of the numerous records. Like a command, it is encoded as the list of its fields.

    The garbage collector does not track them. They cannot form cycles, and scanning a million tasks
    would stop the event loop for a tenth of a second.
    """


class Restore(Enum):
    """What `nefia snapshot restore` does with the present records of a class and the saved ones."""

    REPLACE = auto()
    """The saved records replace all present ones."""
    FILL = auto()
    """Like `KEEP`, unless the restore fills the VPN of a cluster that has never had a peer. The
    saved records are then added. `tunnels.restores.filled` says which of two wins."""
    KEEP = auto()
    """The present records stay, and the saved ones are ignored."""
    LOCAL = auto()
    """Like `KEEP`, but the records do not outlive their cluster."""
    VOID = auto()
    """Present and saved records are all dropped. They do not outlive their cluster either."""

    @property
    def takes_saved(self) -> bool:
        return self in (Restore.REPLACE, Restore.FILL)

    @property
    def outlives_cluster(self) -> bool:
        """If False, a cluster that is made from a backup gets none of the records. `recover` also
        deletes such records of the tunnels, since it may have lost an entry that revoked them."""
        return self not in (Restore.LOCAL, Restore.VOID)


@frozen
class Stored:
    """How the records of one class are stored. Only `restore` may change after a release, and
    only with a new feature level."""

    kind: str
    """Their name in a snapshot's metadata."""
    type_byte: int
    level: int
    """The feature level that has added them."""
    key: tuple[str, ...] | None
    """The fields, such as "id" or "identity.issuer", in which no two records of a state agree.
    With no fields, a state has at most one record. None means that records may repeat."""
    restore: Restore
    key_of: Callable[[Record], Any] = field(init=False)
    """Returns a record's key: the value of its one key field, or a tuple of several."""

    @key_of.default
    def _getter(self) -> Callable[[Record], Any]:
        return attrgetter(*self.key) if self.key else lambda _: ()


KINDS: dict[str, type[Record]] = {}
"""All classes of records by their `Stored.kind`, in the order of their type bytes."""
DECLARED: dict[str, type[Record]] = {}
"""The subclasses of `Record` by name. attrs makes each class twice, and the second one counts."""


class Record:
    """A value that snapshots hold and the digest covers."""

    __slots__ = ()
    stored: ClassVar[Stored]

    def __init_subclass__(cls) -> None:
        if KINDS:
            raise TypeError(f"nefia.state.records must import the module of {cls.__name__}")
        if cls.__module__ != __name__:
            DECLARED[f"{cls.__module__}.{cls.__name__}"] = cls

    def check(self) -> None:
        """Raise InvalidArgument or TooLarge for a value that no change can produce."""
        raise NotImplementedError

    def level_of_values(self) -> int:
        """Return the feature level that the values need, if that is above the class's; else 0."""
        return level_of_fields(self)


class TunnelRecord(Value, Record, frozen=True):
    """A record of the hub. `Tunnels` has a table for each subclass."""


def by_kind(classes: Iterable[type[Record]]) -> dict[str, type[Record]]:
    """Return the content of `KINDS`. Raises TypeError for a missing or wrong declaration."""
    found: dict[int, type[Record]] = {}
    for each in classes:
        if "stored" not in vars(each) or each.check is Record.check:
            raise TypeError(f"the record {each.__name__} must declare `stored` and `check`")
        stored = each.stored
        if stored.type_byte in found or any(it.stored.kind == stored.kind for it in found.values()):
            raise TypeError(f"{each.__name__} has the kind or the type byte of another record")
        is_keyless = stored.key is None and issubclass(each, TunnelRecord)
        key_fields = [path.partition(".")[0] for path in stored.key or ()]
        if is_keyless or not all(hasattr(each, name) for name in key_fields):
            raise TypeError(f"the key of {each.__name__} must name its fields")
        found[stored.type_byte] = each
    return {each.stored.kind: each for _, each in sorted(found.items())}
