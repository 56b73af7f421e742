"""The secrets that the portal accepts: invitations, administrators' links and sign-ins.

Only their hashes are stored. No restore brings one back, and `Tunnels` voids them all at a
recovery, since the entry that used or revoked one may have been lost.
"""

from collections import defaultdict
from collections.abc import Hashable
from itertools import islice

from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.state import footprint
from nefia.state.commands import AddGrant, RevokeGrants
from nefia.state.records import (
    Denial,
    Grant,
    GrantKind,
    Identity,
    Outcome,
    SweepOutcome,
    TimeOutcome,
)
from nefia.state.tables import KeyedTable

MAX_INVITATIONS = 1_000
"""The most open invitations. Another is refused. As many used ones are remembered."""
MAX_LINKS = 200
"""The most unused links of administrators, and the most sign-ins that such links have made."""
MAX_SIGN_INS = 2_000
"""The most sign-ins by OpenID Connect."""
MAX_PER_PERSON = 10
"""The most links, and the most sign-ins, of one person."""
EXPIRED_AT_ONCE = 100
_OPENID_POOL = "openid"


def _pools(grant: Grant) -> list[tuple[Hashable, int]]:
    """Return the key and the limit of each pool in which a grant counts, the narrowest first.

    A *pool* is a set of grants with a limit, and also the index by which they are found. A new
    grant displaces the oldest grant of a full pool. A person's eleventh sign-in thus ends that
    person's first, which also makes room in the pool of all sign-ins.
    """
    kind = grant.kind
    if kind is GrantKind.INVITATION:
        pools = [(_pool_of_name(grant.service, grant.name), 1)]
        if grant.replaces:
            pools.append((_pool_of_key(grant.service, grant.replaces), 1))
        pools.append((kind, MAX_INVITATIONS))
        return pools
    if kind is GrantKind.USED_INVITATION:
        return [(kind, MAX_INVITATIONS)]
    if grant.identity:
        return [(grant.identity, MAX_PER_PERSON), (_OPENID_POOL, MAX_SIGN_INS)]
    return [((kind, grant.name), MAX_PER_PERSON), (kind, MAX_LINKS)]


def _pool_of_name(service: str, name: str) -> Hashable:
    """The pool for the one open invitation of a peer with this name."""
    return GrantKind.INVITATION, service, name


def _pool_of_key(service: str, public_key: str) -> Hashable:
    """The pool for the one open invitation that replaces this key."""
    return "replaces", service, public_key


class Grants:
    """The grants of all tunnels. `now` is the cluster time."""

    def __init__(self) -> None:
        self.table = KeyedTable(Grant)
        """The grants, by hash. Expired ones may linger."""
        self.footprint_bytes = 0
        self._expiries: SortedList[tuple[int, str]] = SortedList()
        self._pools: defaultdict[Hashable, set[str]] = defaultdict(set)

    def get(self, hashed: str, now: int, *kinds: GrantKind) -> Grant | None:
        """Return the grant with this hash, if it is of one of these kinds and has not expired."""
        grant = self.table.records.get(hashed)
        return grant if grant and grant.kind in kinds and now < grant.expires_ms else None

    def is_signed_out(self, by: str, now: int) -> bool:
        """Tell whether the sign-in that has asked for a command has ended since.

        `by` is the hash of that sign-in. It is "" in an operator's command, which needs no sign-in.
        """
        return bool(by) and self.get(by, now, GrantKind.SIGN_IN) is None

    def invitations(self, service: str, now: int) -> list[Grant]:
        """Return a tunnel's open invitations, in no order."""
        return [each for each in self._in(GrantKind.INVITATION, now) if each.service == service]

    def invitations_to_add(self, now: int) -> list[Grant]:
        """Return the open invitations of all tunnels but the links for a new file, in no order."""
        return [each for each in self._in(GrantKind.INVITATION, now) if not each.replaces]

    def sign_ins(self, now: int, who: str = "") -> list[Grant]:
        """Return the sign-ins and links with this id, person or name, or all, in no order."""
        pools = GrantKind.LINK, GrantKind.SIGN_IN, _OPENID_POOL
        found = [each for pool in pools for each in self._in(pool, now)]
        return [each for each in found if not who or who in (each.id, each.name, each.person)]

    def signed_in_as(self, identity: Identity, now: int) -> list[Grant]:
        """Return a person's sign-ins by OpenID Connect, in no order."""
        return self._in(identity, now)

    def _in(self, pool: Hashable, now: int) -> list[Grant]:
        grants = (self.table.records[hashed] for hashed in self._pools.get(pool, ()))
        return [each for each in grants if now < each.expires_ms]

    def add(self, command: AddGrant, now: int) -> Outcome:
        grant = replace(command.grant, created_ms=now, expires_ms=now + command.valid_ms)
        is_invitation = grant.kind is GrantKind.INVITATION
        if is_invitation and self.is_signed_out(command.by, now):
            return Denial("signed_out")
        if grant.hash in self.table.records:
            return TimeOutcome() if self._is_retry(command, now) else Denial("used")
        if is_invitation:
            if not self.has_room_for(grant):
                return Denial("full")
        elif command.by:  # A sign-in uses up the link from which it comes.
            if self.get(command.by, now, GrantKind.LINK) is None:
                return Denial("bad_link")
            self.remove(command.by)
        if grant.identity:  # The newest claims count for all of the person's sign-ins.
            for other in self.signed_in_as(grant.identity, now):
                self.replace(replace(other, claims=grant.claims))
        self.replace(grant)
        return TimeOutcome()

    def _is_retry(self, command: AddGrant, now: int) -> bool:
        stored = self.get(command.grant.hash, now, command.grant.kind)
        return stored is not None and replace(stored, created_ms=0, expires_ms=0) == command.grant

    def has_room_for(self, *invitations: Grant) -> bool:
        """An invitation may displace another for the same name or key, but no unrelated one."""
        further = [each for each in invitations if not self._displaces_one(each)]
        open_now = len(self._pools.get(GrantKind.INVITATION, ()))
        return open_now + len(further) <= MAX_INVITATIONS

    def _displaces_one(self, invitation: Grant) -> bool:
        *own_pools, _pool_of_all = (pool for pool, _ in _pools(invitation))
        return any(self._pools.get(pool) for pool in own_pools)

    def replace(self, grant: Grant) -> None:
        """Store a grant. It displaces a grant with its hash, and the oldest of each full pool."""
        if grant.hash in self.table.records:
            self.remove(grant.hash)
        for pool, limit in _pools(grant):
            hashes = self._pools.get(pool, ())
            if len(hashes) >= limit:
                _, oldest = min((self.table.records[each].created_ms, each) for each in hashes)
                self.remove(oldest)
        self.put(grant)

    def end_replacement(self, service: str, public_key: str) -> None:
        """Delete the open invitation that would replace this key, if there is one."""
        for hashed in tuple(self._pools.get(_pool_of_key(service, public_key), ())):
            self.remove(hashed)

    def revoke(self, command: RevokeGrants, now: int) -> Outcome:
        if self.is_signed_out(command.by, now):
            return Denial("signed_out")
        if command.service:
            found = self._in(_pool_of_name(command.service, command.who), now)
        else:
            found = self.sign_ins(now, command.who)
        for grant in found:
            self.remove(grant.hash)
        return SweepOutcome(len(found), len(found), None)

    @property
    def next_expiry_ms(self) -> int | None:
        return self._expiries[0][0] if self._expiries else None

    def expire(self, now: int) -> bool:
        """Delete a bounded number of expired grants. Return True if none are left."""
        if not self.footprint_bytes:
            return True
        due = list(islice(self._expiries.irange(maximum=(now + 1, "")), EXPIRED_AT_ONCE + 1))
        for _, hashed in due[:EXPIRED_AT_ONCE]:
            self.remove(hashed)
        return len(due) <= EXPIRED_AT_ONCE

    def put(self, grant: Grant) -> None:
        """Store a grant whose hash is new."""
        self.table.store(grant)
        self._expiries.add((grant.expires_ms, grant.hash))
        self.footprint_bytes += footprint.of_grant(grant)
        for pool, _ in _pools(grant):
            self._pools[pool].add(grant.hash)

    def remove(self, hashed: str) -> None:
        grant = self.table.remove(hashed)
        self._expiries.remove((grant.expires_ms, hashed))
        self.footprint_bytes -= footprint.of_grant(grant)
        for pool, _ in _pools(grant):
            self._pools[pool].remove(hashed)
            if not self._pools[pool]:
                del self._pools[pool]
