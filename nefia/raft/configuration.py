"""Who is in the cluster: members, voters, learners, and the single-server change (4.1, 4.2.1)."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from attrs import evolve, field, frozen

MAX_KEYS = 16
"""Remembered of each member: the newest that it has shown."""
MAX_REVOCATIONS = 1024

ITEM_BYTES = 1024
"""What a member, a key or a lock counts wherever bytes are bounded: ten times what it takes, as it
takes that much longer to be read."""


@frozen
class Member:
    """One node of the cluster.

    `instance` is the random id of its data directory, empty until the leader has first met it; a
    node that answers under this id with another instance has lost its log (a wiped disk) and must
    not vote on what it no longer knows. `promote` says that this learner is to become a voter once
    it has caught up; every leader pursues it. `features` is the newest feature level that it
    understood when it was last met (`nefia.state.codec`), 0 until then.

    `keys` are the fingerprints of those that it has shown in TLS, the newest last, and `named`
    whether its newest certificate names node ids (SPEC 7). The protocol looks at neither.
    """

    id: str
    address: str
    voter: bool
    promote: bool = False
    instance: str = ""
    features: int = 0
    keys: tuple[str, ...] = ()
    named: bool = False

    def with_key(self, key: str, *, named: bool) -> Member:
        """This member, with `key` as its newest."""
        if self.keys[-1:] == (key,) and self.named == named:
            return self
        others = tuple(each for each in self.keys if each != key)
        return evolve(self, keys=(*others, key)[-MAX_KEYS:], named=named)


@frozen
class RevokedKey:
    """A key that opens the cluster to nobody any more, since the configuration at that place."""

    key: str
    index: int
    term: int


@frozen
class RevokedName:
    """Certificates that name `node_id` and began before `began_s` (UTC, seconds) open nothing any
    more under that name, since the configuration at that place."""

    node_id: str
    began_s: int
    index: int
    term: int


@frozen
class Note:
    """What a configuration changed, for `cluster history`; the protocol does not look at it.

    `kind` is one of those below, `node_id` whom it concerns, `reason` the operator's, and `time_ms`
    the cluster time at which the leader made it. `utc_ms` is instead of that in what is made
    without a leader, by init and recover; 0 otherwise. `asked_by`: see `nefia.base.caller`.
    """

    kind: str = ""
    node_id: str = ""
    reason: str = ""
    time_ms: int = 0
    utc_ms: int = 0
    asked_by: str = ""


_NO_NOTE = Note()

BOOTSTRAPPED = "founded"
ADDED = "added"
PROMOTED = "promoted"
MOVED = "moved"
MET = "met"
REMOVED = "removed"
RECOVERED = "recovered"


def _sorted_by_id(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.id))


@frozen
class Configuration:
    """The members, sorted by id. A value: every change makes a new one, with a note of its own.

    `locks` are of removed members whose machine was lost or stolen, and never lifted (SPEC 2).
    `name_locks`, one for an id, are for what was never shown: of those members, and of whoever has
    used an invitation in the place of the machine that it was for. `names_only`: all members of a
    time have shown certificates that name node ids, so that from then on no other is accepted
    (SPEC 7).
    """

    members: tuple[Member, ...] = field(default=(), converter=_sorted_by_id)
    note: Note = _NO_NOTE
    revoked_keys: tuple[RevokedKey, ...] = ()
    names_only: bool = False
    revoked_names: tuple[RevokedName, ...] = ()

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
        """As `get`, but not an earlier node of that name; an empty instance stands for any.

        A node that was wiped and added again reads the old log from its beginning, and passes
        configurations in which its former self could have been a majority.
        """
        member = self.get(node_id)
        if member is None or (member.instance and instance and member.instance != instance):
            return None
        return member

    def is_voter(self, node_id: str) -> bool:
        member = self.get(node_id)
        return member is not None and member.voter

    @cached_property
    def size_bytes(self) -> int:
        """See `ITEM_BYTES`."""
        keys = sum(len(member.keys) for member in self.members)
        return ITEM_BYTES * (
            len(self.members) + keys + len(self.revoked_keys) + len(self.revoked_names)
        )

    @cached_property
    def features(self) -> int:
        """The feature level that all voters support, as far as the log says (SPEC 6)."""
        return min((member.features for member in self.members if member.voter), default=0)

    def with_member(self, member: Member, note: Note = _NO_NOTE) -> Configuration:
        """This configuration with `member` added, or replaced if its id is there already."""
        return self.with_members((*self.without(member.id).members, member), note)

    def without(self, node_id: str, note: Note = _NO_NOTE) -> Configuration:
        return self.with_members((m for m in self.members if m.id != node_id), note)

    def with_members(self, members: Iterable[Member], note: Note) -> Configuration:
        """These in place of the present ones; what is known of keys stays."""
        new = tuple(members)
        all_named = bool(new) and all(member.named for member in new)
        return evolve(self, members=new, note=note, names_only=self.names_only or all_named)

    def exclusive_keys(self, node_id: str) -> tuple[str, ...]:
        """What that member has shown and no other."""
        member = self.get(node_id)
        others = {key for each in self.members if each is not member for key in each.keys}
        return tuple(key for key in member.keys if key not in others) if member else ()

    def revoking_keys(self, keys: Iterable[str], index: int, term: int) -> Configuration:
        """This configuration, to be the entry at that place, with these keys locked out."""
        revoked_keys = (*self.revoked_keys, *(RevokedKey(key, index, term) for key in keys))
        return evolve(self, revoked_keys=revoked_keys)

    def revoking_name(self, node_id: str, began_s: int, index: int, term: int) -> Configuration:
        """The same with what names `node_id` and began before `began_s`; the newest are kept."""
        others = [revoked for revoked in self.revoked_names if revoked.node_id != node_id]
        revoked = RevokedName(node_id, max(began_s, self.not_before(node_id)), index, term)
        return evolve(self, revoked_names=(*others, revoked)[-MAX_REVOCATIONS:])

    def not_before(self, node_id: str) -> int:
        """A certificate for that id has to begin then or later (UTC, seconds)."""
        return max(
            (revoked.began_s for revoked in self.revoked_names if revoked.node_id == node_id),
            default=0,
        )


def is_single_server_change(old: Configuration, new: Configuration) -> bool:
    """Whether at most one voter comes or goes, so that any two majorities overlap (4.1)."""
    return len(old.voters ^ new.voters) <= 1
