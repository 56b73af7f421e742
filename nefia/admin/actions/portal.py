"""The actions of the portal's socket. Each begins by looking up the secret that it carries."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import structlog
import trio
from msgspec.structs import asdict

from nefia.admin.actions.action import actions_of, performs
from nefia.admin.actions.context import Context
from nefia.admin.actions.grants import GrantActions, hash_of, is_admin, is_admitted, new_secret
from nefia.admin.actions.visit import Visit, active_peer, check, check_settings
from nefia.api import grants, tunnels
from nefia.api import portal as api
from nefia.api.action import Done
from nefia.api.history import PeerChanged, SignInLinkChanged
from nefia.api.portal import refusal
from nefia.api.values import Duration
from nefia.base.caller import set_caller
from nefia.base.errors import OutcomeUnknown
from nefia.base.text import printable
from nefia.config.schema.portal import UNMATCHED, OpenIdConfig, PortalConfig
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.services.tunnel import peer_settings, people
from nefia.services.tunnel.hubs import Hubs, connected_keys, hub_of
from nefia.services.tunnel.peer_admin import PeerAdmin
from nefia.state.commands import RenewDevices, RevokeGrants
from nefia.state.records import Grant, GrantKind, Identity, PeerState
from nefia.state.tunnels import validation
from nefia.state.tunnels.visitors import Visitors

SIGN_IN_MS = 12 * 3_600_000
CHANGE_SECONDS = 30.0
"""How long a change goes on after its client has left, so that the history gets its event."""
MAX_NAME_CHARACTERS = 100
NAME_BYTES_IN_HISTORY = 38

_INVITATIONS = GrantKind.INVITATION, GrantKind.USED_INVITATION

_log = structlog.get_logger()


class PortalActions:
    """One change and one read of peers run at a time. However many the portal sends, an operator's
    request thus waits for at most one of them."""

    def __init__(
        self, context: Context, hubs: Hubs, peers: PeerAdmin, granting: GrantActions
    ) -> None:
        self._node = context.node
        self._hubs, self._peers = hubs, peers
        self._grants = granting
        self._changing, self._reading = trio.Lock(), trio.Lock()

    # Who asks.

    async def _holder(self, secret: str, *kinds: GrantKind) -> tuple[Grant, PortalConfig]:
        """Return the grant of a secret, by default a sign-in, and make its holder the caller."""
        known = (await self._node.replica.read()).tunnels.grants
        portal, service = self._grants.portal()
        grant = known.get(hash_of(secret), self._hubs.now(), *(kinds or [GrantKind.SIGN_IN]))
        if grant is None or grant.service != service or not is_admitted(grant, portal.openid):
            raise refusal("bad_link" if kinds else "signed_out")
        _act_as(grant)
        return grant, portal

    async def _admin(self, secret: str) -> Grant:
        grant, portal = await self._holder(secret)
        if not is_admin(grant, portal.openid):
            raise refusal("not_allowed")
        return grant

    @asynccontextmanager
    async def _turn(self, request: api.PortalRequest[Any]) -> AsyncIterator[None]:
        async with self._reading if request.reads_only else self._changing:
            clock = self._node.history.clock
            with clock.deadline_scope(clock.now() + CHANGE_SECONDS) as scope:
                scope.shield = not request.reads_only
                yield
            if scope.cancelled_caught:
                changed: Any = not request.reads_only and "unknown"
                raise OutcomeUnknown(f"{request.action} has taken too long", changed=changed)

    @asynccontextmanager
    async def _visit(
        self, request: api.WithSecret[Any], *kinds: GrantKind, admin: bool = False
    ) -> AsyncIterator[Visit]:
        await self._holder(request.secret, *kinds)  # A stranger takes nobody's turn.
        async with self._turn(request):
            visit = await self._visit_of(*await self._holder(request.secret, *kinds))
            if admin and visit.is_staff:
                raise refusal("not_allowed")
            yield visit

    async def _visit_of(self, grant: Grant, portal: PortalConfig) -> Visit:
        hubs = self._hubs
        others = await hubs.other_directories(hubs.tunnel(grant.service), strict=False)
        tunnel, directory = await hubs.find(grant.service)
        rules = Visitors(self._node.machine.tunnels)
        return Visit(
            grant, portal, tunnel, directory, others, rules, hubs, self._peers, self._grants
        )

    # Invitations.

    @performs(api.PortalInvitation)
    async def portal_invitation(self, request: api.PortalInvitation) -> api.InvitationStatus:
        grant, _ = await self._holder(request.secret, *_INVITATIONS)
        if grant.kind is GrantKind.INVITATION:
            return api.InvitationStatus("open", grant.name, self._grants.instant(grant.expires_ms))
        key = await self._invited_key(grant)
        heard = self._hubs.heard(self._hubs.tunnel(grant.service), grant.name, key)
        return api.InvitationStatus("connected" if heard.latest_handshake else "used")

    async def _invited_key(self, used: Grant) -> str:
        """Return the key that the invited peer has now. Only a rotation takes a key's addresses."""
        first = self._node.machine.tunnels.table.records.get((used.service, used.public_key))
        if first is None or first.allowed_ips:
            return used.public_key
        async with self._reading:
            _, directory = await self._hubs.find(used.service)
            peer = await self._hubs.in_thread(lambda: active_peer(directory, used.name))
        return (peer or used).public_key

    @performs(api.PortalUseInvitation)
    async def portal_use_invitation(self, request: api.PortalUseInvitation) -> api.Handout:
        async with self._visit(request, *_INVITATIONS) as visit:
            return await visit.add(_invited(visit.grant, request.public_key), request.retry_secret)

    # Signing in and out.

    @performs(api.PortalLink)
    async def portal_link(self, request: api.PortalLink) -> grants.SignIn:
        return self._grants.sign_in(*await self._holder(request.secret, GrantKind.LINK))

    @performs(api.PortalUseLink)
    async def portal_use_link(self, request: api.PortalUseLink) -> api.SignedIn:
        secret = request.new_secret or new_secret()
        async with self._turn(request):
            if hash_of(secret) in (await self._node.replica.read()).tunnels.grants.table.records:
                return self._signed_in(secret, *await self._holder(secret))  # It is a retry.
            link, portal = await self._holder(request.secret, GrantKind.LINK)
            grant = Grant(hash_of(secret), GrantKind.SIGN_IN, link.service, link.name)
            grant = await self._grants.add(grant, SIGN_IN_MS, by=link.hash)
            _act_as(grant)
            await self._hubs.record(SignInLinkChanged(link.name, "used"))
            return self._signed_in(secret, grant, portal)

    @performs(api.PortalSignIn)
    async def portal_sign_in(self, request: api.PortalSignIn) -> api.SignedIn:
        async with self._turn(request):
            known = (await self._node.replica.read()).tunnels.grants
            (portal, service), secret = self._grants.portal(), new_secret()
            check("not_admitted", validation.check_person, request.issuer, request.subject)
            if portal.openid is None:
                raise refusal("not_admitted")
            grant = _asserted(request, portal.openid, hash_of(secret), service)
            _act_as(grant)
            if not is_admitted(grant, portal.openid):
                assert grant.person is not None
                if known.sign_ins(self._hubs.now(), grant.person):  # The newest token counts.
                    await self._grants.revoke(RevokeGrants(grant.person))
                raise refusal("not_admitted")
            grant = await self._grants.add(grant, SIGN_IN_MS)
            _log.info("portal_signed_in", name=grant.name, person=grant.person)
            await self._renew(await self._visit_of(grant, portal), portal.openid)
            return self._signed_in(secret, grant, portal)

    async def _renew(self, visit: Visit, openid: OpenIdConfig) -> None:
        devices = [each for each in visit.own_devices() if not visit.lock_of(each)]
        if not devices:
            return
        grant, keys = visit.grant, tuple([each.public_key for each in devices])
        lifetime_ms, group = round(openid.lifetime * 1000), self._group_of(grant, openid)
        await self._grants.commit(RenewDevices(grant.hash, keys, lifetime_ms, group))
        for each in devices:
            if visit.rules.tunnels.profiles.of(grant.service, each.public_key).group != each.group:
                moved = PeerChanged(grant.service, each.name, "changed", each.allowed_ips)
                await self._hubs.record(moved)

    def _group_of(self, grant: Grant, openid: OpenIdConfig) -> str:
        tunnels = self._node.machine.tunnels
        devices = Visitors(tunnels).devices(grant)
        profiles = [tunnels.profiles.of(each.service, each.public_key) for each in devices]
        return people.group_of(grant.claims, openid, profiles)

    def _signed_in(self, secret: str, grant: Grant, portal: PortalConfig) -> api.SignedIn:
        left_seconds = max(0, grant.expires_ms - self._hubs.now()) // 1000
        return api.SignedIn(secret, left_seconds, self._me(grant, portal))

    def _me(self, grant: Grant, portal: PortalConfig) -> api.Me:
        openid = portal.openid if grant.identity else None
        return api.Me(
            **asdict(self._grants.sign_in(grant, portal)),
            tunnel=grant.service,
            group=(self._group_of(grant, openid) or None) if openid else None,
            device_limit=openid.devices if openid else 0,
        )

    @performs(api.PortalMe)
    async def portal_me(self, request: api.PortalMe) -> api.Me:
        return self._me(*await self._holder(request.secret))

    @performs(api.PortalSignOut)
    async def portal_sign_out(self, request: api.PortalSignOut) -> Done:
        async with self._turn(request):
            grant, _ = await self._holder(request.secret)
            await self._grants.commit(RevokeGrants(grant.id))
        return Done()

    # Own devices, and for administrators any peer.

    @performs(api.PortalDevices)
    async def portal_devices(self, request: api.PortalDevices) -> api.OwnDevices:
        async with self._visit(request) as visit:
            me = self._me(visit.grant, visit.portal)
            limit, access = me.device_limit, visit.directory.registry.access.get(me.tunnel)
            reason = visit.rules.cannot_add(visit.grant, limit, self._hubs.now())
            devices = [visit.device(each) for each in visit.own_devices()]
            is_unmatched = bool(me.group == UNMATCHED and access and not access.rules_of(UNMATCHED))
            return api.OwnDevices(devices, reason if limit else "not_allowed", is_unmatched)

    @performs(api.PortalAddDevice)
    async def portal_add_device(self, request: api.PortalAddDevice) -> api.Handout:
        async with self._visit(request) as visit:
            grant, openid = visit.grant, visit.portal.openid
            if grant.identity is None or openid is None:
                raise refusal("not_allowed")
            # Nobody else has this suffix, so a name says nothing about other people's devices.
            asked = tunnels.TunnelAdd(
                name=f"{'-'.join(request.name.split())}@{grant.person}",
                public_key=request.public_key,
                expires=Duration(f"{round(openid.lifetime * 1000)}ms"),
                owner=grant.name,
                group=self._group_of(grant, openid),
            )
            return await visit.add(asked, request.retry_secret, openid.devices)

    @performs(api.PortalShow)
    async def portal_show(self, request: api.PortalShow) -> api.DeviceFile:
        async with self._visit(request) as visit:
            device = visit.device(await visit.find(request.name))
            access = visit.directory.registry.access.get(visit.directory.service)
            may_reach = access.shown_for(as_stored(device.peer.group or "")) if access else None
            return api.DeviceFile(device, (await visit.file())(device.peer, ""), may_reach)

    @performs(api.PortalRotate)
    async def portal_rotate(self, request: api.PortalRotate) -> api.Handout:
        async with self._visit(request) as visit:
            return await visit.rotate(request.name, request.public_key)

    @performs(api.PortalRemove)
    async def portal_remove(self, request: api.PortalRemove) -> api.Changed:
        async with self._visit(request) as visit:
            peer = await visit.find(request.name)
            asked = tunnels.TunnelRemove(peer.public_key, visit.grant.service)
            return visit.changed(await visit.changer(peer).remove(asked))

    # For administrators.

    @performs(api.PortalOverview)
    async def portal_overview(self, request: api.PortalOverview) -> api.Overview:
        async with self._visit(request, admin=True) as visit:
            tunnel, directory, level = visit.tunnel, visit.directory, peer_settings.LEVEL
            hub, counts, connected = await self._hubs.in_thread(
                lambda: (hub_of(tunnel, directory, level), directory.counts, connected_keys(tunnel))
            )
            status, known = self._node.status(), visit.rules.tunnels.grants
            return api.Overview(
                tunnel=hub.service,
                node_id=status.node_id,
                up=hub.up,
                endpoint=hub.endpoint,
                failure_tolerance=status.failure_tolerance,
                last_failover=status.last_failover,
                peers=counts.total() - counts[PeerState.REMOVED],
                connected=len(connected),
                disabled=counts[PeerState.DISABLED],
                expired=counts[PeerState.EXPIRED],
                invitations=len(known.invitations(hub.service, self._hubs.now())),
            )

    @performs(api.PortalList)
    async def portal_list(self, request: api.PortalList) -> api.DevicePage:
        async with self._visit(request, admin=True) as visit:
            asked = tunnels.TunnelList(
                service=visit.grant.service,
                limit=request.limit,
                cursor=request.cursor,
                search=request.search,
                group=request.group,
                state=request.state,
                connected=request.connected,
                connected_first=True,
            )
            page = await self._peers.page(asked)
            return api.DevicePage([visit.device(each) for each in page.peers], page.cursor)

    @performs(api.PortalGroups)
    async def portal_groups(self, request: api.PortalGroups) -> api.Groups:
        async with self._visit(request, admin=True) as visit:
            of_peers = await self._hubs.in_thread(lambda: visit.directory.groups)
            mapped = visit.portal.openid.groups if visit.portal.openid else ()
            access = visit.directory.registry.access.get(visit.directory.service)
            of_rules = access.groups if access else ()
            names = sorted({*of_peers, *of_rules, *[as_stored(group) for _, group in mapped]})
            ungrouped = [""] if access and access.rules_of("") else []
            with_access = [*ungrouped, *sorted(of_rules)] if access else None
            return api.Groups(names[: api.MAX_GROUPS], with_access)

    @performs(api.PortalAdd)
    async def portal_add(self, request: api.PortalAdd) -> api.Handout:
        async with self._visit(request, admin=True) as visit:
            asked = tunnels.TunnelAdd(
                name=request.name,
                public_key=request.public_key,
                expires=request.expires,
                owner=request.owner,
                group=request.group,
            )
            return await visit.add(asked, request.retry_secret)

    @performs(api.PortalSet)
    async def portal_set(self, request: api.PortalSet) -> api.Changed:
        async with self._visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            changer = visit.changer(peer)
            if visit.directory.only_in_file(peer.public_key):
                raise refusal("in_file")
            check_settings(request.owner, request.group)
            # A form sends all its fields. An unchanged group must still follow its owner's claims.
            asked = tunnels.TunnelSet(
                name=peer.public_key,
                service=visit.grant.service,
                expires=request.expires,
                owner=request.owner,
                group="" if as_stored(request.group) == peer.group else request.group,
                unset=tuple([each for each in request.unset if each != "group" or peer.group]),
            )
            return visit.changed(await changer.set(asked))

    @performs(api.PortalDisable)
    async def portal_disable(self, request: api.PortalDisable) -> api.Changed:
        return await self._set_disabled(request, is_disabled=True)

    @performs(api.PortalEnable)
    async def portal_enable(self, request: api.PortalEnable) -> api.Changed:
        return await self._set_disabled(request, is_disabled=False)

    async def _set_disabled(self, request: api.OnDevice[Any], *, is_disabled: bool) -> api.Changed:
        async with self._visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            asked = tunnels.OnPeer(peer.public_key, visit.grant.service)
            done = await visit.changer(peer).set_disabled(asked, is_disabled=is_disabled)
            return visit.changed(done)

    @performs(api.PortalInvite)
    async def portal_invite(self, request: api.PortalInvite) -> grants.Invited:
        async with self._turn(request):
            grant = await self._admin(request.secret)
            check("bad_name", validation.check_name, as_stored(request.name))
            check_settings(request.owner, request.group)
            asked = grants.TunnelInvite(
                request.name, request.valid, request.expires, request.owner, request.group
            )
            secret = request.new_secret or new_secret()
            return await self._grants.invite(asked, secret, grant.hash)

    @performs(api.PortalInvitations)
    async def portal_invitations(self, request: api.PortalInvitations) -> grants.InvitationPage:
        async with self._turn(request):
            grant = await self._admin(request.secret)
            return self._grants.invitations(grant.service, request.limit, request.cursor)

    @performs(api.PortalUninvite)
    async def portal_uninvite(self, request: api.PortalUninvite) -> grants.Revoked:
        async with self._turn(request):
            grant = await self._admin(request.secret)
            command = RevokeGrants(as_stored(request.name), grant.service, grant.hash)
            return await self._grants.revoke(command)

    @performs(api.PortalSignIns)
    async def portal_sign_ins(self, request: api.PortalSignIns) -> grants.SignInPage:
        async with self._turn(request):
            await self._admin(request.secret)
            return self._grants.sign_ins(request.limit, request.cursor)

    @performs(api.PortalEndSignIns)
    async def portal_end_sign_ins(self, request: api.PortalEndSignIns) -> grants.Revoked:
        async with self._turn(request):
            grant = await self._admin(request.secret)
            return await self._grants.revoke(RevokeGrants(composed(request.who), by=grant.hash))


def _act_as(grant: Grant) -> None:
    """Name the holder in the history. People choose their names, so an id follows."""
    name = grant.name.encode()[:NAME_BYTES_IN_HISTORY].decode(errors="ignore")
    if grant.kind in _INVITATIONS:
        set_caller(f"{name} (invited)")
    else:
        set_caller(f"{name} (portal {grant.person or grant.id})")


def _asserted(request: api.PortalSignIn, openid: OpenIdConfig, hashed: str, service: str) -> Grant:
    """Return the sign-in that the portal asks for, with only the claim values that matter."""
    named = {*openid.staff, *[value for value, _ in openid.groups]}
    for_admins = request.admin_claims if openid.admins_claim else request.claims
    values = named.intersection(request.claims) | {*openid.admins}.intersection(for_admins)
    name = " ".join(request.name[:MAX_NAME_CHARACTERS].split()) or request.subject
    return Grant(
        *(hashed, GrantKind.SIGN_IN, service, printable(composed(name), MAX_NAME_CHARACTERS)),
        identity=Identity(request.issuer, request.subject),
        claims=tuple(sorted(values)),
    )


def _invited(grant: Grant, public_key: str) -> tunnels.TunnelAdd:
    """Return the request that adds the invited peer."""
    return tunnels.TunnelAdd(
        name=grant.name,
        public_key=public_key,
        expires=Duration(f"{grant.lifetime_ms}ms") if grant.lifetime_ms else None,
        owner=grant.owner,
        group=grant.group,
        client=tunnels.ClientParams(**asdict(grant.client)),
        unset=("expires",) if grant.never_expires else (),
    )


ACTIONS = actions_of(PortalActions)
