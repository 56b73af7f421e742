"""The cluster configuration: voters, learners and single-server changes (4.1, 4.2.1)."""

from collections.abc import Iterable
from functools import cached_property

from attrs import evolve, field, frozen

MAX_KEYS = 16
"""The number of TLS keys remembered for each member. The oldest are dropped."""
MAX_REVOCATIONS = 1024
"""The limit on revoked keys, and on revoked names, in a configuration."""

ITEM_BYTES = 1024
"""The size charged for a member, key or revocation wherever bytes are limited. It is ten times the
encoded size, because these values take that much longer to decode than a command."""


@frozen
class Member:
    """One node of the cluster. The protocol itself ignores `keys` and `named`."""

    id: str
    address: str
    """The host and port at which the other nodes dial it."""
    voter: bool
    """False for a learner, which receives the log but does not vote."""
    promote: bool = False
    """True for a learner that becomes a voter once it has caught up, under any leader."""
    instance: str = ""
    """The random id of its data directory, or "" until a leader has connected to it. A node with
    this `id` and another instance has lost its log, and must not vote as this member."""
    features: int = 0
    """The feature level that it last announced (`state.codec.FEATURES`), or 0 if unknown."""
    keys: tuple[str, ...] = ()
    """The fingerprints of the keys that it has presented in TLS, the newest last."""
    named: bool = False
    """True if its newest certificate names node ids."""

    def with_key(self, key: str, *, named: bool) -> Member:
        """Return this member with `key` as its newest key."""
        if self.keys[-1:] == (key,) and self.named == named:
            return self
        others = tuple(each for each in self.keys if each != key)
        return evolve(self, keys=(*others, key)[-MAX_KEYS:], named=named)


@frozen
class RevokedKey:
    """A TLS key that the cluster refuses, and the configuration entry that revoked it."""

    key: str
    index: int
    term: int


@frozen
class RevokedName:
    """Revokes the certificates for `node_id` whose validity began before `began_s`."""

    node_id: str
    began_s: int
    """A UTC time in seconds."""
    index: int
    """With `term`, the configuration entry that revoked them."""
    term: int


@frozen
class Note:
    """Describes a configuration change for `nefia cluster history`. The protocol ignores it."""

    kind: str = ""
    """One of the constants below, or "" for a change that the history omits."""
    node_id: str = ""
    """The member that the change concerns."""
    reason: str = ""
    """The reason that the operator gave."""
    time_ms: int = 0
    """The cluster time at which the leader proposed the change."""
    utc_ms: int = 0
    """The wall-clock time of `cluster init` or `cluster recover`, which run without a leader. It is
    0 for all other changes."""
    asked_by: str = ""
    """The user and node that requested the change (`base.caller`)."""


_NO_NOTE = Note()

BOOTSTRAPPED = "founded"
ADDED = "added"
PROMOTED = "promoted"
MOVED = "moved"
MET = "met"
"""The leader recorded a member's instance or feature level."""
REMOVED = "removed"
RECOVERED = "recovered"


def _sorted_by_id(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.id))


@frozen
class Configuration:
    """An immutable set of members. Each change makes a new configuration with its own note."""

    members: tuple[Member, ...] = field(default=(), converter=_sorted_by_id)
    """Sorted by id. Ids are unique."""
    note: Note = _NO_NOTE
    revoked_keys: tuple[RevokedKey, ...] = ()
    """The keys of removed members whose machine was lost or stolen. A revocation is permanent."""
    names_only: bool = False
    """True if certificates must name a node id. It is set once all members have presented such a
    certificate, and is never cleared."""
    revoked_names: tuple[RevokedName, ...] = ()
    """At most one for each node id. They cover certificates that the cluster has never seen: those
    of revoked members, and those obtained by misusing another machine's invitation."""

    def __attrs_post_init__(self) -> None:
        ids = [member.id for member in self.members]
        assert len(set(ids)) == len(ids), f"duplicate member ids: {ids}"

    @cached_property
    def voters(self) -> frozenset[str]:
        return frozenset(member.id for member in self.members if member.voter)

    @cached_property
    def ids(self) -> frozenset[str]:
        return frozenset(member.id for member in self.members)

    @cached_property
    def _by_id(self) -> dict[str, Member]:
        return {member.id: member for member in self.members}

    def get(self, node_id: str) -> Member | None:
        return self._by_id.get(node_id)

    def get_instance(self, node_id: str, instance: str) -> Member | None:
        """Like `get`, but ignore an earlier node of the same id. An empty instance matches any.

        A node that was wiped and added again replays the old log from its start. It passes
        configurations in which its former self could have been a majority.
        """
        member = self.get(node_id)
        if member is None or (member.instance and instance and member.instance != instance):
            return None
        return member

    @cached_property
    def size_bytes(self) -> int:
        """The size charged for this configuration (see `ITEM_BYTES`)."""
        keys = sum(len(member.keys) for member in self.members)
        return ITEM_BYTES * (
            len(self.members) + keys + len(self.revoked_keys) + len(self.revoked_names)
        )

    @cached_property
    def features(self) -> int:
        """The feature level in force: the lowest that is recorded for a voter."""
        return min((member.features for member in self.members if member.voter), default=0)

    def raised_to(self, level: int) -> Configuration:
        """Return a copy that records at least this feature level for every voter."""
        members = (
            evolve(member, features=max(level, member.features)) if member.voter else member
            for member in self.members
        )
        return self.with_members(members, _NO_NOTE)

    def with_member(self, member: Member, note: Note = _NO_NOTE) -> Configuration:
        """Return a copy with `member` added, or replaced if its id exists."""
        return self.with_members((*self.without(member.id).members, member), note)

    def without(self, node_id: str, note: Note = _NO_NOTE) -> Configuration:
        return self.with_members((m for m in self.members if m.id != node_id), note)

    def with_members(self, members: Iterable[Member], note: Note) -> Configuration:
        """Return a copy with these members. Revocations are kept."""
        new = tuple(members)
        all_named = bool(new) and all(member.named for member in new)
        return evolve(self, members=new, note=note, names_only=self.names_only or all_named)

    def exclusive_keys(self, node_id: str) -> tuple[str, ...]:
        """Return the keys that this member has presented and no other member has."""
        member = self.get(node_id)
        others = {key for each in self.members if each is not member for key in each.keys}
        return tuple(key for key in member.keys if key not in others) if member else ()

    def revoking_keys(self, keys: Iterable[str], index: int, term: int) -> Configuration:
        """Return a copy that revokes `keys`. It must become the entry at `index` and `term`."""
        revoked_keys = (*self.revoked_keys, *(RevokedKey(key, index, term) for key in keys))
        return evolve(self, revoked_keys=revoked_keys)

    def revoking_name(self, node_id: str, began_s: int, index: int, term: int) -> Configuration:
        """Like `revoking_keys`, for the certificates of `node_id` that began before `began_s`.

        At the limit, the oldest revoked name is dropped.
        """
        others = [revoked for revoked in self.revoked_names if revoked.node_id != node_id]
        revoked = RevokedName(node_id, max(began_s, self.not_before(node_id)), index, term)
        return evolve(self, revoked_names=(*others, revoked)[-MAX_REVOCATIONS:])

    def not_before(self, node_id: str) -> int:
        """Return the earliest start of validity accepted in that id's certificate (UTC seconds)."""
        return max(
            (revoked.began_s for revoked in self.revoked_names if revoked.node_id == node_id),
            default=0,
        )


def is_single_server_change(old: Configuration, new: Configuration) -> bool:
    """Return whether at most one voter differs, so that any two majorities overlap (4.1)."""
    return len(old.voters ^ new.voters) <= 1
