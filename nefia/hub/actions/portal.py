"""The actions of the portal's socket for invitations, sign-ins and people's own devices."""

import structlog
from msgspec.structs import asdict, replace

from nefia.admin.actions.action import performs
from nefia.api.action import Done
from nefia.api.history import SignInLinkChanged
from nefia.api.hub import grants, tunnels
from nefia.api.hub import portal as api
from nefia.api.hub.portal import refusal
from nefia.api.remarks.rechecks import PeopleLeftBehind
from nefia.api.values import Duration
from nefia.base.errors import Permission
from nefia.config.schema.portal import UNMATCHED, OpenIdConfig, PortalConfig
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.actions import name_servers
from nefia.hub.actions.gate import INVITATIONS, Gate, act_as
from nefia.hub.actions.grants import device_name, hash_of, is_admin, new_secret, other_names
from nefia.hub.actions.lifetimes import with_lifetime
from nefia.hub.actions.provider import name_of
from nefia.hub.actions.rechecks import Rechecks
from nefia.hub.actions.visit import Visit, active_peer, check
from nefia.hub.peers.claims import group_of
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.hub.people import obstacles
from nefia.hub.people.left_behind import left_behind
from nefia.state.commands import RenewDevices, RevokeGrants
from nefia.state.records import Grant, GrantKind, Identity
from nefia.state.tunnels import rule, validation
from nefia.state.tunnels.people import People

SIGN_IN_MS = 12 * 3_600_000

_log = structlog.get_logger()


class PortalActions:
    def __init__(self, gate: Gate, rechecks: Rechecks) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants
        self._node = gate.hubs.node
        self._rechecks = rechecks

    # Invitations.

    @performs(api.PortalInvitation)
    async def portal_invitation(self, request: api.PortalInvitation) -> api.InvitationStatus:
        grant, _ = await self._gate.holder(request.secret, *INVITATIONS)
        tunnels = self._node.machine.tunnels
        if grant.kind is GrantKind.INVITATION:
            return api.InvitationStatus(
                "open",
                name=device_name(grant, tunnels),
                expires_at=self._grants.instant(grant.expires_ms),
                replaces=bool(grant.replaces),
                is_lost=is_placeholder(grant.replaces),
                obstacle=obstacles.of_invitation(tunnels, grant, self._hubs.now()),
            )
        key = await self._invited_key(grant)
        heard = self._hubs.heard(self._hubs.tunnel(grant.service), grant.name, key)
        return api.InvitationStatus(
            "connected" if heard.latest_handshake else "used",
            obstacle=obstacles.of_device(tunnels, grant.service, key, self._hubs.now()),
        )

    async def _invited_key(self, used: Grant) -> str:
        """Return the key that the invited peer has now.

        If the record of its first key has no addresses left, that key was rotated. The peer is then
        found by its name.
        """
        first = self._node.machine.tunnels.table.records.get((used.service, used.public_key))
        if first is None or first.allowed_ips:
            return used.public_key
        async with self._gate.reading:
            _, directory = await self._hubs.find(used.service)
            peer = await self._hubs.in_thread(lambda: active_peer(directory, first.name))
        return (peer or used).public_key

    @performs(api.PortalUseInvitation)
    async def portal_use_invitation(self, request: api.PortalUseInvitation) -> api.Handout:
        async with self._gate.visit(request, *INVITATIONS) as visit:
            if visit.grant.replaces:
                return await visit.replace_file(request.public_key, request.retry_secret)
            name = await _name_for_invited(visit)
            asked = with_lifetime(_invited(visit.grant, name, request.public_key), visit)
            return await visit.add(asked, request.retry_secret)

    # Signing in and out.

    @performs(api.PortalLink)
    async def portal_link(self, request: api.PortalLink) -> grants.SignIn:
        return self._grants.sign_in(*await self._gate.holder(request.secret, GrantKind.LINK))

    @performs(api.PortalUseLink)
    async def portal_use_link(self, request: api.PortalUseLink) -> api.SignedIn:
        secret = request.new_secret or new_secret()
        async with self._gate.turn(request):
            state = await self._node.replica.read()
            is_retry = hash_of(secret) in state.tunnels.grants.table.records
            if is_retry:
                grant, portal = await self._gate.holder(secret)
                return self._signed_in(secret, grant, portal)
            link, portal = await self._gate.holder(request.secret, GrantKind.LINK)
            grant = Grant(hash_of(secret), GrantKind.SIGN_IN, link.service, link.name)
            grant = await self._grants.add(grant, SIGN_IN_MS, by=link.hash)
            act_as(grant)
            await self._hubs.record(SignInLinkChanged(link.name, "used"))
            return self._signed_in(secret, grant, portal)

    @performs(api.PortalSignIn)
    async def portal_sign_in(self, request: api.PortalSignIn) -> api.SignedIn:
        async with self._gate.turn(request):
            await self._node.replica.read()
            portal, service = self._grants.portal()
            secret = new_secret()
            check("not_admitted", validation.check_person, request.issuer, request.subject)
            who = Identity(request.issuer, request.subject)
            name = name_of(request.name) or name_of(request.subject) or who.id
            grant = Grant(hash_of(secret), GrantKind.SIGN_IN, service, name, identity=who)
            act_as(grant)
            self._refuse_possible_leaver(who)
            claims = await self._rechecks.sign_in(who, name, request)
            grant = replace(grant, claims=claims)
            if portal.openid is None or not self._grants.counts(grant):
                raise refusal("not_admitted")
            grant = await self._grants.add(grant, SIGN_IN_MS)
            _log.info("portal_signed_in", name=grant.name, person=grant.person)
            await self._renew(await self._gate.visit_of(grant, portal), portal.openid)
            return self._signed_in(secret, grant, portal)

    def _refuse_possible_leaver(self, who: Identity) -> None:
        """A restart can bring a new issuer, at which any stranger may be a removed person."""
        if PeopleLeftBehind.code() in self._node.conditions.ignored:
            return  # The operator has looked at those people.
        tunnels = self._node.machine.tunnels
        is_known = tunnels.person(who).name or People(tunnels).devices(who)
        if not is_known and left_behind(tunnels.people.records, who.issuer):
            raise Permission(
                "nobody new is admitted while a suspended or restricted person belongs to another "
                "issuer; see nefia cluster status",
                reason="not_admitted",
            )

    async def _renew(self, visit: Visit, openid: OpenIdConfig) -> None:
        devices = [each for each in visit.own_devices() if not visit.lock_of(each)]
        if not devices:
            return
        grant = visit.grant
        keys = tuple([each.public_key for each in devices])
        lifetime_ms = round(openid.lifetime * 1000)
        await self._grants.commit(RenewDevices(grant.hash, keys, lifetime_ms, ""))

    def _signed_in(self, secret: str, grant: Grant, portal: PortalConfig) -> api.SignedIn:
        left_seconds = max(0, grant.expires_ms - self._hubs.now()) // 1000
        return api.SignedIn(secret, left_seconds, self._me(grant, portal))

    def _me(self, grant: Grant, portal: PortalConfig) -> api.Me:
        openid = portal.openid if grant.identity else None
        person = self._node.machine.tunnels.person(grant.holder)
        return api.Me(
            **asdict(self._grants.sign_in(grant, portal)),
            tunnel=grant.service,
            group=(person.group or group_of(grant.claims, openid) or None) if openid else None,
            device_limit=rule.device_limit(person, openid.devices) if openid else 0,
            sign_in_by=self._rechecks.sign_in_by(grant.holder),
            are_people_at_risk=is_admin(grant, portal.openid) and self._rechecks.has_risks(),
        )

    @performs(api.PortalMe)
    async def portal_me(self, request: api.PortalMe) -> api.Me:
        return self._me(*await self._gate.holder(request.secret))

    @performs(api.PortalSignOut)
    async def portal_sign_out(self, request: api.PortalSignOut) -> Done:
        async with self._gate.turn(request):
            grant, _ = await self._gate.holder(request.secret)
            await self._grants.commit(RevokeGrants(grant.id))
        return Done()

    # Own devices, and for administrators any peer.

    @performs(api.PortalDevices)
    async def portal_devices(self, request: api.PortalDevices) -> api.OwnDevices:
        async with self._gate.visit(request) as visit:
            me = self._me(visit.grant, visit.portal)
            limit = me.device_limit
            access = visit.directory.registry.access.get(me.tunnel)
            reason = visit.cannot_add(limit)
            devices = [visit.device(each) for each in visit.own_devices()]
            is_unmatched = bool(me.group == UNMATCHED and access and not access.rules_of(UNMATCHED))
            return api.OwnDevices(devices, reason if limit else "not_allowed", is_unmatched)

    @performs(api.PortalAddDevice)
    async def portal_add_device(self, request: api.PortalAddDevice) -> api.Handout:
        async with self._gate.visit(request) as visit:
            grant = visit.grant
            openid = visit.portal.openid
            if grant.identity is None or openid is None:
                raise refusal("not_allowed")
            await self._gate.provider.apply(grant.identity, grant.claims, openid)
            # Nobody else has this suffix, so a name says nothing about other people's devices.
            asked = tunnels.TunnelAdd(
                name=f"{'-'.join(request.name.split())}@{grant.person}",
                public_key=request.public_key,
                expires=Duration(f"{round(openid.lifetime * 1000)}ms"),
            )
            return await visit.add(asked, request.retry_secret, openid.devices)

    @performs(api.PortalShow)
    async def portal_show(self, request: api.PortalShow) -> api.DeviceFile:
        async with self._gate.visit(request) as visit:
            find = visit.successor if request.follows_key else visit.find
            peer = await find(request.name)
            device = visit.device(peer)
            limit = self._me(visit.grant, visit.portal).device_limit
            access = visit.directory.registry.access.get(visit.directory.service)
            may_reach = access.may_reach(as_stored(device.peer.group or "")) if access else None
            service = visit.directory.service
            advice = await name_servers.of_device(visit.hubs, service, device.peer.public_key)
            file = await visit.file()
            opened = visit.rules.tunnels.grants.invitations(service, self._hubs.now())
            link = next((it for it in opened if it.replaces == device.peer.public_key), None)
            return api.DeviceFile(
                device=device,
                config=file(device.peer, ""),
                may_reach=may_reach,
                warnings=tuple(map(str, advice)),
                advice=name_servers.for_portal(visit.portal, advice),
                link_expires_at=self._grants.instant(link.expires_ms) if link else None,
                traffic_since=self._hubs.traffic_since(visit.tunnel),
                obstacle=visit.obstacle(peer.public_key),
                cannot_remove=visit.cannot_remove(peer),
                cannot_add_again=await visit.cannot_add_again(peer, limit),
            )

    @performs(api.PortalRotate)
    async def portal_rotate(self, request: api.PortalRotate) -> api.Handout:
        async with self._gate.visit(request) as visit:
            return await visit.rotate(request.name, request.public_key, request.retry_secret)

    @performs(api.PortalRemove)
    async def portal_remove(self, request: api.PortalRemove) -> api.Changed:
        async with self._gate.visit(request) as visit:
            peer = await visit.find(request.name)
            changer = visit.changer(peer)
            if reason := visit.cannot_remove(peer):
                raise refusal(reason)
            asked = tunnels.TunnelRemove(peer.public_key, visit.grant.service)
            return visit.changed(await changer.remove(asked))


async def _name_for_invited(visit: Visit) -> str:
    """Return the invitation's name, or a free one if a device has got that name since.

    The holder of the link could do nothing about a refusal.
    """
    link = visit.grant
    tunnels = visit.rules.tunnels
    if link.kind is GrantKind.USED_INVITATION:
        return device_name(link, tunnels)
    opened = tunnels.grants.invitations(link.service, visit.hubs.now())
    promised = {each.name for each in opened} - {link.name}
    names = link.name, *other_names(link.name, tunnels.person(link.holder))
    free = (it for it in names if it not in promised and not visit.directory.has_name(it))
    return await visit.hubs.in_thread(lambda: next(free, link.name))


def _invited(grant: Grant, name: str, public_key: str) -> tunnels.TunnelAdd:
    """Return the request that adds the invited peer."""
    return tunnels.TunnelAdd(
        name=name,
        public_key=public_key,
        expires=Duration(f"{grant.lifetime_ms}ms") if grant.lifetime_ms else None,
        owner=grant.owner,
        group=grant.group,
        client=tunnels.ClientParams(**asdict(grant.client)),
        unset=("expires",) if grant.never_expires else (),
    )
