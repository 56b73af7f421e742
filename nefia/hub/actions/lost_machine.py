"""The actions that help to clean up after a server was lost or stolen.

A thief may have used the server to add peers, invitations, sign-ins or passkeys. `member_access`
lists the access whose *origin* is that member, or is unknown.

The thief also has the hub's private key, which *seals* (encrypts) the preshared keys and the
vault's secrets. `nefia tunnel replace-key` calls `prepare_key` to learn what depends on the old
key, and `reseal` to encrypt it all with the new key.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping

from nefia.admin.actions.action import performs
from nefia.api.hub import losses
from nefia.api.hub import lost_machine as api
from nefia.api.losses import require_accepted
from nefia.base.errors import Conflict
from nefia.hub.actions import acme
from nefia.hub.actions.grants import GrantActions
from nefia.hub.hubs import Hubs
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.people import tokens
from nefia.state.commands import MAX_RESEALED, NewSeal, Reseal
from nefia.state.records import (
    Grant,
    GrantKind,
    IssuedFile,
    Passkey,
    SealedSecret,
    SweepOutcome,
    TunnelPeer,
)

MAX_LISTED = 200
"""The most items of a page. Even with the longest names, they fit into an answer."""
RESEALED_BYTES_AT_ONCE = 64 * 1024
"""A command is sent once its values have reached this size."""

_KINDS: Mapping[GrantKind, api.AccessKind] = {
    GrantKind.INVITATION: "invitation",
    GrantKind.LINK: "link",
    GrantKind.SIGN_IN: "sign_in",
}


class LostMachine:
    def __init__(self, hubs: Hubs, grants: GrantActions) -> None:
        self._hubs = hubs
        self._grants = grants

    @performs(api.MemberAccess)
    async def member_access(self, request: api.MemberAccess) -> api.MadeAccessPage:
        tunnels = (await self._hubs.context.machine(request)).tunnels
        made = [
            *_of_grants(tunnels.grants.table.records.values(), self._hubs.now()),
            *_of_passkeys(tunnels.of(Passkey).records.values()),
        ]
        peers = tunnels.table.records
        files = tunnels.of(IssuedFile).records

        def in_order() -> list[api.MadeAccess]:
            found = (*made, *_of_peers(peers.values(), files))
            return sorted((it for it in found if it.origin in (request.id, None)), key=_position)

        ordered = await self._hubs.in_thread(in_order)
        first = bisect_right(ordered, request.cursor, key=_position)
        end = first + min(request.limit, MAX_LISTED)
        page = ordered[first:end]
        return api.MadeAccessPage(page, _position(page[-1]) if end < len(ordered) else None)

    @performs(api.TunnelPrepareKey)
    async def prepare_key(self, request: api.TunnelPrepareKey) -> api.KeyInUse:
        tunnel, directory = await self._hubs.find_as_leader(request.service)
        secrets = self._secrets_of(directory)
        in_use = await self._hubs.in_thread(lambda: _key_in_use(directory, secrets))
        if not request.dry_run:
            require_accepted(losses.of_new_key(in_use), request.accept)
            await self._hubs.record_files(tunnel, directory)
        return in_use

    @performs(api.TunnelReseal)
    async def reseal(self, request: api.TunnelReseal) -> api.Resealed:
        _, directory = await self._hubs.find_as_leader(request.service)
        if directory.public_key != request.public_key:
            raise Conflict(
                f"the leader {self._hubs.node.node_id} does not have this key of "
                f"{directory.service} yet",
                hint="see nefia cluster status",
            )
        from nefia.tls.tunnel_keys import PRESHARED_KEYS, SECRETS  # The import is slow.

        preshared = {key: it.sealed_key for key, it in directory.records.items() if it.sealed_key}
        secrets = self._secrets_of(directory)
        return api.Resealed(
            await self._reseal(directory, PRESHARED_KEYS, preshared, directory.service),
            await self._reseal(directory, SECRETS, secrets, service=""),
        )

    async def _reseal(
        self, directory: PeerDirectory, purpose: bytes, sealed: Mapping[str, bytes], service: str
    ) -> int:
        """Seal these values again, and return how many have changed.

        `service` is the tunnel for preshared keys, and "" for the vault's secrets.
        """
        from nefia.tls.tunnel_keys import Seal

        seal = Seal(directory.hub.private_key, purpose, directory.hub.former_keys)

        def new_seals() -> Iterator[NewSeal]:
            for name, old in sealed.items():
                secret = seal.decrypt(old, name)
                if secret is not None and (new := seal.encrypt(secret, name)) != old:
                    yield NewSeal(name, old, new)

        count = 0
        for part in await self._hubs.in_thread(lambda: [*_in_parts(new_seals())]):
            outcome = await self._hubs.context.commit(Reseal(service, part), "")
            assert isinstance(outcome, SweepOutcome)
            count += outcome.matched
        return count

    def _secrets_of(self, directory: PeerDirectory) -> dict[str, bytes]:
        """Return the vault's sealed values by name, unless the vault is another tunnel's."""
        portal = self._grants.configured()
        if portal is not None and portal.tunnel not in ("", directory.service):
            return {}
        records = self._hubs.node.machine.tunnels.of(SealedSecret).records
        return {each.name: each.sealed for each in records.values()}


def _of_grants(grants: Iterable[Grant], now: int) -> Iterator[api.MadeAccess]:
    for each in grants:
        if each.kind in _KINDS and now < each.expires_ms:
            kind = _KINDS[each.kind]
            yield api.MadeAccess(kind, each.name, each.id, each.service, each.origin or None)


def _of_passkeys(passkeys: Iterable[Passkey]) -> Iterator[api.MadeAccess]:
    for each in passkeys:
        yield api.MadeAccess("passkey", each.holder.subject, each.id, None, each.origin or None)


def _of_peers(
    peers: Iterable[TunnelPeer], files: Mapping[tuple[str, str], IssuedFile]
) -> Iterator[api.MadeAccess]:
    for each in peers:
        if not (each.is_removed or each.is_undone):
            file = files.get((each.service, each.public_key))
            origin = file.origin if file else ""
            yield api.MadeAccess("peer", each.name, each.public_key, each.service, origin or None)


def _position(made: api.MadeAccess) -> str:
    return f"{made.kind} {made.name} {made.id} {made.service}"


def _key_in_use(directory: PeerDirectory, secrets: Mapping[str, bytes]) -> api.KeyInUse:
    from nefia.tls.tunnel_keys import SECRETS, Seal

    seal = Seal(directory.hub.private_key, SECRETS, directory.hub.former_keys)
    opened = [name for name, sealed in secrets.items() if seal.decrypt(sealed, name) is not None]
    records = [it for it in directory.records.values() if not (it.is_removed or it.is_undone)]
    in_file = [it for it in directory.hub.peers if directory.only_in_file(it.public_key)]
    preshared = [it.sealed_key for it in records] + [it.preshared_key.encode() for it in in_file]
    return api.KeyInUse(
        service=directory.service,
        public_key=directory.public_key,
        peers=len(records) + len(in_file),
        preshared_keys=sum(map(bool, preshared)),
        refresh_tokens=sum(name.startswith(tokens.PREFIX) for name in opened),
        acme_account=acme.NAME in opened,
    )


def _in_parts(seals: Iterable[NewSeal]) -> Iterator[tuple[NewSeal, ...]]:
    part: list[NewSeal] = []
    size = 0
    for each in seals:
        part.append(each)
        size += len(each.new)
        if len(part) == MAX_RESEALED or size >= RESEALED_BYTES_AT_ONCE:
            yield tuple(part)
            part = []
            size = 0
    if part:
        yield tuple(part)
