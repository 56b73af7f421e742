"""The actions that make a link with which a device's owner replaces its key and its file.

The old key usually works until the link is used. A lost device must be locked out at once, so it
first gets a placeholder key that nobody can use (`peers.lost_keys`).
"""

from attrs import evolve

from nefia.admin.actions.action import performs
from nefia.api.hub import grants as api
from nefia.api.hub.portal import PortalReissue, refusal
from nefia.api.hub.tunnels import TunnelRotate
from nefia.base.caller import describe_caller
from nefia.base.errors import Conflict, NefiaError
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.config.tunnel.client_file import ClientFile, require_reachable
from nefia.config.tunnel.peer_names import numbered
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.grants import hash_of, new_secret
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.actions.together import Attempt
from nefia.hub.hubs import hub_of
from nefia.hub.peers import locks
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.lost_keys import is_lost_key, new_lost_key, unknown_preshared_key
from nefia.state.records import Grant, GrantKind
from nefia.state.tunnels import rule
from nefia.state.tunnels.grants import MAX_INVITATIONS

_LINK_SUFFIX = "-new-file"
_LOCKS = {"routed": "networks are routed to it", "shared": "another tunnel has it too"}


class Reissuing:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants

    @performs(api.TunnelReissue)
    async def tunnel_reissue(self, request: api.TunnelReissue) -> api.Invited:
        hubs = self._hubs
        await hubs.node.replica.read()
        tunnel, directory = await hubs.find(self._grants.served(request.service))
        peer = await hubs.in_thread(lambda: directory.require(request.name))
        others = await hubs.other_directories(tunnel, strict=True)
        if lock := locks.lock_of(peer, directory, others):
            raise Conflict(
                f"the portal makes no file for {peer.name}, since {_LOCKS[lock]}",
                hint=f"run nefia tunnel rotate {peer.name}",
                reason=lock,
            )
        changer = PeerAdmin(hubs)
        return await self._reissue(request, peer, changer, new_secret(), "", Attempt(hubs))

    @performs(PortalReissue)
    async def portal_reissue(self, request: PortalReissue) -> api.Invited:
        async with self._gate.visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            secret = request.new_secret or new_secret()
            changer = visit.changer(peer)
            by = visit.grant.hash
            return await self._reissue(request, peer, changer, secret, by, visit.attempt)

    async def _reissue(
        self,
        request: api.TunnelReissue | PortalReissue,
        peer: KnownPeer,
        changer: PeerAdmin,
        secret: str,
        by: str,
        attempt: Attempt,
    ) -> api.Invited:
        """A loss takes two entries. The `changer` commits the first under the id of `attempt`."""
        hubs = self._hubs
        service = self._grants.served("")
        name = self._name_for_link(peer, service, hash_of(secret))
        self._require_possible(peer, service, name)
        tunnel, directory = await hubs.find(service)
        hub = await hubs.in_thread(lambda: hub_of(tunnel, directory))
        require_reachable(hub)
        warnings = tuple(ClientFile.of(hub, peer.client, group=peer.group).warnings())
        has_link = hash_of(secret) in hubs.node.machine.tunnels.grants.table.records
        is_retry = has_link or attempt.is_repeat
        if request.lost and attempt.is_repeat and not is_lost_key(peer.public_key):
            raise refusal("used")  # The lost device has a replacement, whose key must stay.
        if request.lost and attempt.request_id:
            attempt = evolve(attempt, request_id=f"{attempt.request_id} link")
        key = peer.public_key
        in_effect = True
        if request.lost and not is_retry:
            key = new_lost_key()
            preshared_key = unknown_preshared_key() if peer.has_preshared_key else ""
            rotation = TunnelRotate(
                peer.public_key, service, public_key=key, preshared_key=preshared_key
            )
            in_effect = (await changer.rotate(rotation)).in_effect
        elif request.lost:
            in_effect = await tunnel.sync_peers()
        link = Grant(
            hash_of(secret),
            GrantKind.INVITATION,
            service,
            name,
            invited_by=describe_caller(hubs.node.node_id),
            owner=peer.owner,
            invitee=peer.identity,
            replaces=key,
        )
        try:
            invited = await self._grants.store_invitation(
                link, secret, request.valid, by, warnings, attempt=attempt
            )
        except NefiaError as error:
            if key == peer.public_key:
                raise
            raise error.with_unknown_outcome() from None  # The old key is revoked.
        invited.in_effect = in_effect
        return invited

    def _name_for_link(self, peer: KnownPeer, service: str, hashed: str) -> str:
        """Return the peer's name, or one like `laptop-new-file` if another device's link has it.

        A link ends the open link of the same name, and an expired peer can have a namesake. The
        history shows a link's name, so `laptop-2` would read as a third device.
        """
        grants = self._hubs.node.machine.tunnels.grants
        if first := grants.table.records.get(hashed):
            return first.name
        opened = grants.invitations(service, self._hubs.now())
        taken = [each.name for each in opened if each.replaces != peer.public_key]
        if peer.name not in taken:
            return peer.name
        name = peer.name[: MAX_PEER_NAME_CHARACTERS - len(_LINK_SUFFIX)] + _LINK_SUFFIX
        return next(numbered([name], taken))

    def _require_possible(self, peer: KnownPeer, service: str, link_name: str) -> None:
        """Refuse a link that the state would deny, before a lost device's key is revoked."""
        tunnels = self._hubs.node.machine.tunnels
        now = self._hubs.now()
        if peer.identity and rule.standing(tunnels.person(peer.identity), now) != "active":
            raise Conflict(
                f"{peer.name} gets no link and its key is not revoked, since its person is not "
                "active",
                hint=f"if the device is lost, run nefia tunnel remove {peer.name}, or its key "
                "works again when the person's access returns",
                reason="suspended",
            )
        names = {each.name for each in tunnels.grants.invitations(service, now)}
        if len(names - {link_name}) >= MAX_INVITATIONS:
            raise refusal("full")
