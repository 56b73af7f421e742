"""The admin actions on invitations and sign-ins, which the portal's administrators share."""

import secrets
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Literal

from msgspec import Struct
from msgspec.structs import asdict, replace

from nefia.admin.actions.action import performs
from nefia.api.history import InvitationChanged, SignInLinkChanged, SignInsEnded
from nefia.api.hub import grants as api
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.portal import refusal
from nefia.api.hub.tunnels import Client
from nefia.api.values import Duration
from nefia.base.caller import caller_origin, describe_caller
from nefia.base.errors import Conflict, InvalidConfiguration, NefiaError, TooLarge
from nefia.base.text import MAX_PEER_NAME_CHARACTERS, format_instant, ip_of
from nefia.config.schema.portal import OpenIdConfig, PortalConfig
from nefia.config.tunnel.client_file import ClientFile, require_reachable
from nefia.config.tunnel.peer_names import as_name, as_stored, composed
from nefia.hub.actions import name_servers
from nefia.hub.actions.together import Attempt, Plan
from nefia.hub.hubs import Hubs, hub_of
from nefia.hub.peers import claims, peer_settings
from nefia.hub.peers.free_addresses import room_of
from nefia.hub.people import comparison, holder, namesakes, obstacles
from nefia.hub.people.listing import Roster, guest_for, known_people, people_called
from nefia.state.commands import AddGrant, ChangePerson, Command, RevokeGrants, Step
from nefia.state.limits import DAY_MS
from nefia.state.records import Denial, Grant, GrantKind, Outcome, Person, SweepOutcome
from nefia.state.tables import page_of
from nefia.state.tunnels import holders, rule
from nefia.state.tunnels.grants import MAX_INVITATIONS
from nefia.state.tunnels.peers import Tunnels

SECRET_BYTES = 16
INVITATION_MS = DAY_MS
LINK_MS = 15 * 60_000
MAX_PROPOSED_NUMBER = 200


def new_secret() -> str:
    """Return a secret in hex, which no chat program cuts off or takes for markup."""
    return secrets.token_hex(SECRET_BYTES)


def hash_of(secret: str) -> str:
    return sha256(secret.encode()).hexdigest()


def is_admin(grant: Grant, openid: OpenIdConfig | None) -> bool:
    """Tell whether a sign-in is an administrator's.

    Only administrators get links and passkeys. After OpenID Connect, the person's claims decide.
    The result is also True for an invitation, so the caller must have checked the grant's kind.
    """
    if grant.identity is None:
        return True
    return openid is not None and claims.administer(grant.claims, openid)


def other_names(name: str, person: Person) -> list[str]:
    """Return names to propose for a person's device whose name is taken, the best first."""
    numbers = [f"-{number}" for number in range(2, MAX_PROPOSED_NUMBER)]
    numbered = [name[: MAX_PEER_NAME_CHARACTERS - len(each)] + each for each in numbers]
    if as_name(person.name) in ("", name) or "@" in name:
        return numbered
    return [as_name(f"{name}-{person.name}"), *numbered]


def device_name(link: Grant, tunnels: Tunnels) -> str:
    """Return the name of the device that an invitation is for, or has set up.

    It differs from the invitation's name if another link or device had that name at the time.
    """
    record = tunnels.table.records.get((link.service, link.public_key or link.replaces))
    return record.name if record else link.name


class _Effects(Struct, frozen=True):
    """The part of an invitation's answer that a repeat could not work out again."""

    replaced: bool
    regroupings: Regroupings


class GrantActions:
    """`by` is the hash of the sign-in that asks, or "" on the admin socket."""

    def __init__(self, hubs: Hubs) -> None:
        self._context = hubs.context
        self._node = hubs.node
        self._hubs = hubs

    @performs(api.TunnelInvite)
    async def tunnel_invite(self, request: api.TunnelInvite) -> api.Invited:
        try:
            return await self.invite(request, new_secret())
        except (Conflict, TooLarge) as error:
            if error.details.get("reason") == "no_address":
                _, directory = await self._hubs.find(self.served(request.service))
                directory.file.require_room(directory.service)
            raise _for_operator(error, request.name) from None

    @performs(api.TunnelInvitations)
    async def tunnel_invitations(self, request: api.TunnelInvitations) -> api.InvitationPage:
        await self._context.machine(request)
        tunnel = self._hubs.tunnel(request.service or self._usual_tunnel())
        return self.invitations(tunnel.config.name, request.limit, request.cursor)

    @performs(api.TunnelUninvite)
    async def tunnel_uninvite(self, request: api.TunnelUninvite) -> api.Revoked:
        await self._node.replica.read()
        tunnel = self._hubs.tunnel(request.service or self._usual_tunnel())
        command = RevokeGrants(as_stored(request.name), tunnel.config.name)
        return await self.revoke(command, request.request_id)

    @performs(api.SignInLink)
    async def sign_in_link(self, request: api.SignInLink) -> api.LoginLink:
        await self._node.replica.read()
        portal, service = self.portal()
        secret = new_secret()
        if request.passkey and ip_of(portal.host):
            raise InvalidConfiguration(
                f"browsers make passkeys only for a host name, and the portal is at {portal.url}",
                hint="put a name into its url, or make the link without a passkey",
            )
        guest = await self._guest_for_link(composed(request.name))
        # With a record, the guest's id stays theirs after the last sign-in has ended.
        if guest != self._node.machine.tunnels.person(guest.identity):
            with suppress(TooLarge):  # A full state must not keep its administrators out.
                await self.commit(ChangePerson(guest.identity, guest.name))
        name = guest.subject
        link = Grant(hash_of(secret), GrantKind.LINK, service, name, may_enrol=request.passkey)
        link = await self.add(link, request.valid.ms if request.valid else LINK_MS)
        await self._hubs.record(SignInLinkChanged(link.name, "made"))
        url = portal.url + api.LOGIN_PATH + secret
        return api.LoginLink(url, self.sign_in(link, portal), self._runs(portal))

    @performs(api.SignInList)
    async def sign_in_list(self, request: api.SignInList) -> api.SignInPage:
        await self._context.machine(request)
        return self.sign_ins(request.limit, request.cursor)

    @performs(api.SignInRevoke)
    async def sign_in_revoke(self, request: api.SignInRevoke) -> api.Revoked:
        await self._node.replica.read()
        who = "" if request.who == api.EVERYONE else composed(request.who)
        revoked = (await self.revoke(RevokeGrants(who), request.request_id)).revoked
        # A guest's sign-ins go by their subject, which may have the mark of a generation.
        if who and (subject := (await guest_for(self._hubs, who)).subject) != who:
            request_id = request.request_id and f"{request.request_id} guest"
            revoked += (await self.revoke(RevokeGrants(subject), request_id)).revoked
        return api.Revoked(revoked)

    def portal(self) -> tuple[PortalConfig, str]:
        """Return this node's portal and the name of its tunnel. Raises InvalidConfiguration."""
        portal = self.configured()
        if portal is None:
            raise InvalidConfiguration(
                f"{self._node.node_id} has no portal, on which a link could be opened",
                hint="set one up with nefia portal init",
            )
        return portal, self._hubs.tunnel(portal.tunnel).config.name

    def counts(self, grant: Grant) -> bool:
        """Tell whether a stored grant is still honoured.

        Its people have to be active. After OpenID Connect, the present configuration also has to
        name the same provider, and to admit the person's claims.
        """
        if not rule.counts(grant, self._node.machine.tunnels.people.records, self._hubs.now()):
            return False
        if grant.identity is None:
            return True
        portal = self.configured()
        openid = portal.openid if portal else None
        if openid is None or grant.identity.issuer != openid.issuer:
            return False
        return claims.admit(grant.claims, openid)

    def configured(self) -> PortalConfig | None:
        services = (each for t in self._hubs.tunnels().values() for each in t.store.configured())
        return next((each for each in services if isinstance(each, PortalConfig)), None)

    def _runs(self, portal: PortalConfig) -> bool:
        services = self._node.services.status()
        return any(each.name == portal.name and each.state == "running" for each in services)

    def _usual_tunnel(self) -> str:
        portal = self.configured()
        return portal.tunnel if portal else ""

    def served(self, service: str) -> str:
        """Return the portal's tunnel, which `service` has to be unless it is empty."""
        _, served = self.portal()
        if service not in ("", served):
            hint = "use nefia tunnel add or nefia tunnel rotate"
            raise Conflict(f"the portal serves {served}, and no other tunnel", hint=hint)
        return served

    async def invite(self, request: api.TunnelInvite, secret: str) -> api.Invited:
        await self._node.replica.read()
        grant, warnings = await self.prepare_invitation(request, secret)
        roster = Roster.of(self._hubs)
        person = await self._hubs.in_thread(lambda: holder.holder_of(request, roster))
        grant = replace(grant, invitee=person.identity)
        self._require_no_link_of_another(grant)
        holders.require_active(person, self._hubs.now())
        self.require_group(person)
        tunnels = self._node.machine.tunnels
        comparison.require_stated_terms(grant, person, tunnels, self._hubs.now())
        # A new guest gets a record, so that their id stays theirs after the link has ended.
        is_known = await self._hubs.in_thread(lambda: roster.with_identity(person.identity))
        first = [] if is_known else [ChangePerson(person.identity, person.name)]
        return await self.store_invitation(grant, secret, request.valid, "", warnings, first=first)

    def require_group(self, person: Person) -> None:
        holder.require_group(person, filter(None, [self.configured()]))

    def _require_no_link_of_another(self, new: Grant) -> None:
        """Refuse an invitation that would end somebody else's open one of the same name."""
        tunnels = self._node.machine.tunnels
        opened = tunnels.grants.invitations(new.service, self._hubs.now())
        old = next((each for each in opened if each.name == new.name), None)
        if old is None or old.holder == new.holder:
            return
        person = tunnels.person(old.holder)
        whose = person.name or old.owner or person.subject
        raise Conflict(
            f"{whose} has an open invitation of the name {new.name}",
            hint=f"choose another name, or first end that link: nefia tunnel uninvite {new.name}",
            reason="name_invited",
        )

    async def prepare_invitation(
        self, request: api.TunnelInvite, secret: str, beside: Iterable[str] = ()
    ) -> tuple[Grant, tuple[str, ...]]:
        """Check all but the person. Return the invitation, and the warnings about its file.

        `beside` has the names of the invitations that are made together with this one.
        """
        service = self.served(request.service)
        tunnel, directory = await self._hubs.find(service)
        lifetime_ms = peer_settings.duration_ms("expires", request.expires)
        now = self._hubs.now()
        opened = self._node.machine.tunnels.grants.invitations(service, now)
        name = as_stored(request.name)
        waiting = len({*beside, *(each.name for each in opened if not each.replaces)} - {name})

        def prepare() -> tuple[tuple[str, ...], Grant]:
            hub = hub_of(tunnel, directory)
            require_reachable(hub)
            file = ClientFile.of(hub, request.client)
            file.check()
            if directory.has_name(request.name):
                raise refusal("name_taken")
            free = room_of(directory, now).free
            if not free:
                raise refusal("no_address")
            warnings = [*file.warnings()]
            if waiting >= free:
                warnings.append(
                    f"{service} has more open invitations ({waiting + 1}) than free addresses "
                    f"({free}), so the links that are used last will fail"
                )
            return tuple(warnings), Grant(
                hash=hash_of(secret),
                kind=GrantKind.INVITATION,
                service=service,
                name=name,
                group=as_stored(request.group),
                client=peer_settings.client_settings(request.client),
                lifetime_ms=lifetime_ms,
                never_expires=bool(request.unset),
            )

        warnings, grant = await self._hubs.in_thread(prepare)
        return replace(grant, invited_by=describe_caller(self._node.node_id)), warnings

    async def store_invitation(
        self,
        grant: Grant,
        secret: str,
        valid: Duration | None,
        by: str,
        warnings: tuple[str, ...],
        *,
        first: Sequence[Step] = (),
        attempt: Attempt | None = None,
    ) -> api.Invited:
        """`first` are the steps that bind the invited person. They are part of the same change."""
        portal, service = self.portal()
        opened = self._node.machine.tunnels.grants.invitations(service, self._hubs.now())
        replaced = any(_displaces(grant, each) and each.hash != grant.hash for each in opened)
        plan = await Plan.of(self._hubs, [*first, self.inviting(grant, valid, by)])
        attempt = attempt or Attempt(self._hubs)
        effects = await attempt.commit(plan, _Effects(replaced, plan.regroupings_in(service)))
        if first:
            await self._hubs.sync_all()
        tunnels = self._node.machine.tunnels
        if grant.hash not in tunnels.grants.table.records:  # It was revoked since.
            raise refusal("bad_link")
        grant = tunnels.grants.table.records[grant.hash]
        shown = self._invitation(grant)
        dropped = await name_servers.of_invitation(self._hubs, grant, shown.group_in_force or "")
        access = tunnels.access.table.records.get(service)
        excesses = () if grant.replaces else comparison.excesses(grant, tunnels, self._hubs.now())
        if grant.lifetime_ms or grant.never_expires:
            end_ms = grant.lifetime_ms and self._hubs.now() + grant.lifetime_ms
            warnings += obstacles.earlier_last_day(grant.name, end_ms, tunnels.person(grant.holder))
        return api.Invited(
            url=portal.url + api.INVITATION_PATH + secret,
            invitation=shown,
            replaced=effects.replaced,
            portal_runs=self._runs(portal),
            warnings=warnings + dropped,
            excesses=tuple(excesses),
            may_reach=access.may_reach(shown.group_in_force or "") if access else None,
            regroupings=effects.regroupings,
            obstacle=obstacles.of_invitation(tunnels, grant, self._hubs.now()),
        )

    async def _guest_for_link(self, who: str) -> Person:
        """Return the guest whom a link signs in, who may be new.

        Refuse a name that two guests share, or that would give a known guest a second identity. A
        link signs an administrator in while the provider refuses everybody. So the people at the
        provider do not count.
        """
        known = await known_people(self._hubs)
        same, alike = known.match(who)
        now = self._hubs.now()
        if same and same.id == who and same.identity.is_local:
            return same
        called = [each for each in await people_called(self._hubs, who) if each.identity.is_local]
        if len(called) > 1:
            raise namesakes.is_shared(who, called, now)
        guests = [each for each in alike if each.identity.is_local]
        if leavers := [each for each in guests if rule.standing(each, now) != "active"]:
            add = "for somebody else, first run nefia person add NAME --namesake"
            raise namesakes.is_in_doubt(who, leavers, now, add)
        is_meant = same and (same.identity.is_local or same.id == who)
        guest = await guest_for(self._hubs, who)
        if same and is_meant and same.identity != guest.identity:
            raise namesakes.is_known(who, same, now, "give their subject")
        return guest

    def inviting(self, invitation: Grant, valid: Duration | None, by: str) -> AddGrant:
        """Return the command that stores an invitation."""
        stored = self._node.machine.tunnels.grants.table.records
        if by in stored:
            invitation = replace(invitation, sponsor=stored[by].holder)
        if first := stored.get(invitation.hash):  # A retry may reach another node.
            invitation = replace(invitation, invited_by=first.invited_by)
        valid_ms = valid.ms if valid else INVITATION_MS
        adds_device = not invitation.replaces
        return AddGrant(self._with_origin(invitation), valid_ms, by, has_one_holder=adds_device)

    async def add(self, grant: Grant, valid_ms: int, by: str = "") -> Grant:
        """Store a link or a sign-in, and return it with its times."""
        grant = self._with_origin(grant)
        await self.commit(AddGrant(grant, valid_ms, by))
        # An entry after this one may have revoked it already.
        return self._node.machine.tunnels.grants.table.records.get(grant.hash) or grant

    def _with_origin(self, grant: Grant) -> Grant:
        # Root on this node could have made up a provider's claims. So a sign-in by OpenID Connect
        # has this node as its origin, and any other grant has its maker's origin.
        here = self._node.node_id
        return replace(grant, origin=here if grant.identity else caller_origin(here))

    async def revoke(self, command: RevokeGrants, request_id: str = "") -> api.Revoked:
        is_retry = self._node.machine.remembers(request_id)
        opened = self._node.machine.tunnels.grants.invitations(command.service, self._hubs.now())
        person = next((it.invitee.id for it in opened if it.name == command.who and it.invitee), "")
        outcome = await self.commit(command, request_id)
        assert isinstance(outcome, SweepOutcome)
        if outcome.affected and not is_retry:
            await self._hubs.record(
                InvitationChanged(command.service, command.who, "revoked", person)
                if command.service
                else SignInsEnded(command.who or "all", outcome.affected)
            )
        return api.Revoked(outcome.affected)

    async def commit(self, command: Command, request_id: str = "") -> Outcome:
        """Like `Context.commit`, but a `Denial` is raised too."""
        outcome = await self._context.commit(command, request_id)
        if isinstance(outcome, Denial):
            raise refusal(outcome.reason)
        return outcome

    def invitations(self, service: str, limit: int, cursor: str) -> api.InvitationPage:
        found = self._node.machine.tunnels.grants.invitations(service, self._hubs.now())
        page, following = _page(found, lambda each: each.name, limit, cursor)
        return api.InvitationPage([self._invitation(each) for each in page], following)

    def sign_ins(self, limit: int, cursor: str) -> api.SignInPage:
        found = self._node.machine.tunnels.grants.sign_ins(self._hubs.now())
        portal = self.configured()
        found = [each for each in found if self.counts(each)]
        page, following = _page(found, lambda each: f"{each.name} {each.id}", limit, cursor)
        return api.SignInPage([self.sign_in(each, portal) for each in page], following)

    def sign_in(self, grant: Grant, portal: PortalConfig | None) -> api.SignIn:
        return api.SignIn(
            id=grant.id,
            kind=_kind_of_sign_in(grant),
            may_enrol=grant.may_enrol,
            passkey=grant.passkey or None,
            name=grant.name,
            person=grant.person,
            is_admin=is_admin(grant, portal.openid if portal else None),
            created_at=self.instant(grant.created_ms),
            expires_at=self.instant(grant.expires_ms),
        )

    def _invitation(self, grant: Grant) -> api.Invitation:
        tunnels = self._node.machine.tunnels
        person = tunnels.person(grant.holder)
        has_person = grant.invitee is not None or not grant.replaces
        group = comparison.group_of(grant, tunnels)
        if grant.replaces:
            place = grant.service, grant.replaces
            peer = tunnels.table.records.get(place)
            profile = tunnels.profiles.of(*place)
            group = rule.terms(peer, profile, tunnels.people.records, now=0).group if peer else ""
        return api.Invitation(
            name=grant.name,
            owner=grant.owner or (person.name or person.subject if grant.invitee else None),
            group=None if grant.replaces else person.group or grant.group or None,
            client=Client(**asdict(grant.client)),
            lifetime_ms=0 if grant.never_expires else grant.lifetime_ms or None,
            expires_at=self.instant(grant.expires_ms),
            invited_by=grant.invited_by,
            person=person.id if has_person else None,
            person_name=(person.name or person.subject) if has_person else None,
            group_in_force=group or None,
            replaces=grant.replaces or None,
            id=grant.id,
            device=device_name(grant, tunnels),
        )

    def instant(self, cluster_ms: int) -> str:
        return format_instant(cluster_ms + self._node.wall_offset_ms())


def _kind_of_sign_in(grant: Grant) -> Literal["openid", "unused_link", "passkey", "link"]:
    if grant.identity:
        return "openid"
    if grant.kind is GrantKind.LINK:
        return "unused_link"
    return "passkey" if grant.passkey else "link"


def _displaces(new: Grant, old: Grant) -> bool:
    """A tunnel has one open invitation for each name, and one for each key to be replaced."""
    replaces_same_key = bool(new.replaces) and new.replaces == old.replaces
    return new.name == old.name or replaces_same_key


def _for_operator(error: NefiaError, name: str) -> NefiaError:
    """Reword a refusal that was written for the portal's visitors."""
    match error.details.get("reason"):
        case "name_taken":
            hint = f"choose another name, or give it a new key with nefia tunnel reissue {name}"
            return Conflict(f"there is a peer {name} already", hint=hint)
        case "no_address":
            hint = (
                "add a network to the Address in its file, or reuse the addresses of removed "
                "peers: see nefia tunnel defaults --help"
            )
            return Conflict("the tunnel has no free address for another device", hint=hint)
        case "full":
            hint = "revoke some with nefia tunnel uninvite"
            return TooLarge(f"{MAX_INVITATIONS} invitations are open already", hint=hint)
    return error


def _page(
    grants: Iterable[Grant], key: Callable[[Grant], str], limit: int, cursor: str
) -> tuple[Iterable[Grant], str | None]:
    ordered = sorted(grants, key=key)
    page, more = page_of(ordered[bisect_right(ordered, cursor, key=key) :], limit)
    return page, key(page[-1]) if more else None
