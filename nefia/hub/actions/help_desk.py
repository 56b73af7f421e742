"""The actions of the portal's socket that only an administrator may ask for."""

from collections.abc import Container, Iterable
from textwrap import shorten
from typing import Any

from nefia.admin.actions.action import performs
from nefia.admin.redaction import redacted
from nefia.api.folding import folded
from nefia.api.hub import grants, tunnels
from nefia.api.hub import portal as api
from nefia.api.hub.access import described_lines
from nefia.api.hub.people import LOST
from nefia.api.hub.portal import refusal
from nefia.api.portal_words import title_of
from nefia.api.remarks.faults import MemberUnreachable
from nefia.api.remarks.node import NoStandbyReady
from nefia.config.tunnel.client_file import ClientFile
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.diagnosis.verdict import Verdict
from nefia.diagnosis.why import degradations, silent_voters
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.machines import is_demo, public_verdict
from nefia.hub.actions.peer_lookup import PeerLookup
from nefia.hub.actions.together import Attempt
from nefia.hub.actions.visit import check, check_settings
from nefia.hub.hubs import connected_keys, hub_of
from nefia.hub.people.listing import Roster
from nefia.state.commands import RevokeGrants
from nefia.state.records import AccessPolicy, PeerState
from nefia.state.tunnels import validation

MAX_REACH_LINES = 3
MAX_REACH_CHARACTERS = 80
"""A row of the list has room for this much. The device's page has the rest."""


class HelpDesk:
    def __init__(self, gate: Gate, lookup: PeerLookup) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants
        self._node = gate.hubs.node
        self._lookup = lookup

    @performs(api.PortalOverview)
    async def portal_overview(self, request: api.PortalOverview) -> api.Overview:
        async with self._gate.visit(request, admin=True) as visit:
            tunnel = visit.tunnel
            directory = visit.directory
            hub, counts, connected = await self._hubs.in_thread(
                lambda: (hub_of(tunnel, directory), directory.counts, connected_keys(tunnel))
            )
            warnings = await self._hubs.in_thread(lambda: tuple(ClientFile.of(hub).warnings()))
            status = self._node.status()
            known = visit.rules.tunnels.grants
            public_status = redacted(status)
            drained = self._node.placement_requests.drains()
            demo = is_demo(self._node, visit.portal, hub.service)
            verdict = public_verdict(self._node, without_service=hub.service if demo else "")
            return api.Overview(
                tunnel=hub.service,
                node_id=status.node_id,
                up=hub.up or demo,
                endpoint=hub.endpoint,
                failure_tolerance=status.failure_tolerance,
                service_tolerance=status.service_tolerance or 0,
                last_failover=status.last_failover,
                peers=counts.total() - counts[PeerState.REMOVED],
                connected=len(connected),
                disabled=counts[PeerState.DISABLED],
                expired=counts[PeerState.EXPIRED],
                invitations=len(known.invitations(hub.service, self._hubs.now())),
                warnings=warnings,
                traffic_since=self._hubs.traffic_since(tunnel),
                voters=len(status.evidence.voters),
                down=tuple(silent_voters(status)),
                problems=tuple(degradations(public_status)),
                unplanned_problems=_unplanned_problems(verdict, drained),
                drained=tuple(sorted(drained)),
                is_demo=demo,
            )

    @performs(api.PortalForm)
    async def portal_form(self, request: api.PortalForm) -> api.FormState:
        async with self._gate.visit(request, admin=True) as visit:
            return api.FormState(visit.attempt.is_repeat)

    @performs(api.PortalList)
    async def portal_list(self, request: api.PortalList) -> api.DevicePage:
        async with self._gate.visit(request, admin=True) as visit:
            asked = tunnels.TunnelList(
                service=visit.grant.service,
                limit=request.limit,
                cursor=request.cursor,
                search=request.search,
                group=request.group,
                state=request.state,
                connected=request.connected,
                outdated=request.outdated,
                connected_first=True,
                never_used=request.never_used,
                order=request.order,
            )
            page = await self._lookup.page(asked)
            groups = {each.group or "" for each in page.peers}
            policy = visit.directory.policy
            reach = await self._hubs.in_thread(lambda: _reach_in_words(policy, groups))
            return api.DevicePage([visit.device(each) for each in page.peers], page.cursor, reach)

    @performs(api.PortalNamesakes)
    async def portal_namesakes(self, request: api.PortalNamesakes) -> api.Marks:
        await self._gate.admin(request.secret)
        async with self._gate.turn(request):
            roster = Roster.of(self._hubs)
            marks = await self._hubs.in_thread(
                lambda: {each: mark for each in request.people if (mark := roster.mark_of(each))}
            )
            return api.Marks(marks)

    @performs(api.PortalGroups)
    async def portal_groups(self, request: api.PortalGroups) -> api.Groups:
        async with self._gate.visit(request, admin=True) as visit:
            of_peers = await self._hubs.in_thread(lambda: visit.directory.groups)
            mapped = visit.portal.openid.groups if visit.portal.openid else ()
            access = visit.directory.registry.access.get(visit.directory.service)
            of_rules = access.groups if access else ()
            names = sorted({*of_peers, *of_rules, *[as_stored(it) for _, it in mapped]} - {LOST})
            ungrouped = [""] if access and access.rules_of("") else []
            with_access = [*ungrouped, *sorted(of_rules)] if access else None
            return api.Groups(names[: api.MAX_GROUPS], with_access)

    @performs(api.PortalAdd)
    async def portal_add(self, request: api.PortalAdd) -> api.Handout:
        async with self._gate.visit(request, admin=True) as visit:
            asked = tunnels.TunnelAdd(
                name=request.name,
                public_key=request.public_key,
                expires=request.expires,
                group=request.group,
            )
            return await visit.add(asked, request.retry_secret)

    @performs(api.PortalSet)
    async def portal_set(self, request: api.PortalSet) -> api.Changed:
        async with self._gate.visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            if visit.attempt.is_repeat:  # Another `expires` would move the end by a moment.
                return await visit.unchanged(peer)
            changer = visit.changer(peer)
            if visit.directory.only_in_file(peer.public_key):
                raise refusal("in_file")
            check_settings("", request.group)
            asked = tunnels.TunnelSet(
                name=peer.public_key,
                service=visit.grant.service,
                expires=request.expires,
                group=request.group,
                unset=request.unset,
                renews=request.renews,
                dry_run=request.dry_run,
            ).check()
            is_of_guest = peer.identity is not None and peer.identity.is_local
            if "expires" in asked.unset and is_of_guest:
                # An emptied field is no decision that the device never expires. That would keep
                # it from getting a lifetime, should it go to somebody at the provider.
                asked.renews = True
            return visit.changed(await changer.set(asked))

    @performs(api.PortalRename)
    async def portal_rename(self, request: api.PortalRename) -> api.Changed:
        async with self._gate.visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            if visit.attempt.is_repeat:
                return await visit.unchanged(peer)
            changer = visit.changer(peer)
            # A person's own device is named LABEL@PERSON, and keeps that suffix.
            suffix = peer.name.removeprefix(visit.device(peer).label)
            if visit.directory.only_in_file(peer.public_key):
                raise refusal("in_file")
            name = as_stored(request.new_name).removesuffix(suffix) + suffix
            check("bad_name", validation.check_name, name)
            asked = tunnels.TunnelRename(peer.public_key, visit.grant.service, new_name=name)
            return visit.changed(await changer.rename(asked))

    @performs(api.PortalDisable)
    async def portal_disable(self, request: api.PortalDisable) -> api.Changed:
        return await self._set_disabled(request, is_disabled=True)

    @performs(api.PortalEnable)
    async def portal_enable(self, request: api.PortalEnable) -> api.Changed:
        return await self._set_disabled(request, is_disabled=False)

    async def _set_disabled(self, request: api.OnDevice[Any], *, is_disabled: bool) -> api.Changed:
        async with self._gate.visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            if visit.attempt.is_repeat:
                return await visit.unchanged(peer)
            asked = tunnels.OnPeer(peer.public_key, visit.grant.service)
            changer = visit.disabler(peer) if is_disabled else visit.changer(peer)
            return visit.changed(await changer.set_disabled(asked, is_disabled=is_disabled))

    @performs(api.PortalInvitations)
    async def portal_invitations(self, request: api.PortalInvitations) -> grants.InvitationPage:
        async with self._gate.turn(request):
            grant = await self._gate.admin(request.secret)
            return self._grants.invitations(grant.service, request.limit, request.cursor)

    @performs(api.PortalUninvite)
    async def portal_uninvite(self, request: api.PortalUninvite) -> grants.Revoked:
        async with self._gate.turn(request):
            grant = await self._gate.admin(request.secret)
            command = RevokeGrants(as_stored(request.name), grant.service, grant.hash)
            attempt = Attempt.of_form(self._hubs, request, grant)
            opened = self._node.machine.tunnels.grants.invitations(grant.service, self._hubs.now())
            is_open = request.id in ("", *(each.id for each in opened))
            if not (is_open or attempt.is_repeat):
                return grants.Revoked(0)
            return await self._grants.revoke(command, attempt.request_id)

    @performs(api.PortalSignIns)
    async def portal_sign_ins(self, request: api.PortalSignIns) -> grants.SignInPage:
        async with self._gate.turn(request):
            await self._gate.admin(request.secret)
            return self._grants.sign_ins(request.limit, request.cursor)

    @performs(api.PortalEndSignIns)
    async def portal_end_sign_ins(self, request: api.PortalEndSignIns) -> grants.Revoked:
        async with self._gate.turn(request):
            grant = await self._gate.admin(request.secret)
            return await self._grants.revoke(RevokeGrants(composed(request.who), by=grant.hash))


def _reach_in_words(policy: AccessPolicy, groups: Iterable[str]) -> dict[str, list[str]]:
    if not policy.is_restricted:
        return {group: ["everything"] for group in groups}
    return {group: _first_lines(described_lines(policy.may_reach(group))) for group in groups}


def _first_lines(lines: list[str]) -> list[str]:
    shown = [shorten(it, MAX_REACH_CHARACTERS, placeholder=" …") for it in lines[:MAX_REACH_LINES]]
    if len(lines) > len(shown):
        shown.append(f"and {len(lines) - len(shown)} more")
    return shown


def _unplanned_problems(verdict: Verdict, drained: Container[str]) -> tuple[str, ...]:
    """Leave out what maintenance causes. The page's headline says what the services survive."""
    problems = []
    for fold in folded(verdict.conditions):
        for each in fold.causes:
            is_planned = each.code == MemberUnreachable.code() and each.node_id in drained
            if each.is_problem and not is_planned and each.code != NoStandbyReady.code():
                problems.append(title_of(each))
    return tuple(problems)
