"""The actions on passkeys. The portal only carries the challenges and the answers."""

import secrets
from collections.abc import Callable

import trio
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import PasskeyEnrolled, PasskeysRevoked, PasskeyUsed
from nefia.api.hub import passkeys as api
from nefia.api.hub.grants import Revoked
from nefia.api.hub.portal import refusal
from nefia.config.tunnel.peer_names import composed
from nefia.hub.actions.gate import Gate, act_as
from nefia.hub.actions.grants import hash_of, new_secret
from nefia.hub.actions.portal import SIGN_IN_MS
from nefia.hub.people.listing import guest_for
from nefia.state.commands import AddGrant, AddPasskey, RevokePasskeys, UsePasskey
from nefia.state.records import Grant, GrantKind, Identity, Passkey, SweepOutcome
from nefia.state.tunnels.passkeys import Passkeys
from nefia.state.tunnels.people import People
lazy from nefia.hub.people.webauthn import RelyingParty

KEY_BYTES = 32


class PasskeyActions:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants
        self._node = gate.hubs.node
        self._challenge_key = secrets.token_bytes(KEY_BYTES)
        self._working = trio.Lock()
        """Anybody may ask, so passkeys take at most one of the hub's threads."""

    @performs(api.PortalChallenge)
    async def portal_challenge(self, request: api.PortalChallenge) -> api.Challenge:
        link = await self._link(request.secret)
        own = []
        if link:
            tunnels = self._node.machine.tunnels
            holder = Identity.local(link.name)
            if not Passkeys(tunnels).has_room(holder):  # Say so before a device makes one.
                raise refusal("passkeys_full")
            own = People(tunnels).passkeys(holder)
        return api.Challenge(await self._as_party(lambda it: it.options(link, own)))

    @performs(api.PortalUsePasskey)
    async def portal_use_passkey(self, request: api.PortalUsePasskey) -> api.PasskeySignIn:
        link = await self._link(request.secret)
        secret = new_secret()
        answer = request.answer
        command: AddPasskey | UsePasskey
        if link:
            passkey = await self._as_party(lambda it: it.enrolled(answer, link))
            passkey = replace(passkey, origin=link.origin)
            command = AddPasskey(passkey, self._sign_in(passkey, secret, by=link.hash))
        else:
            known = self._node.machine.tunnels.of(Passkey).records
            passkey, challenged_ms, count = await self._as_party(lambda it: it.used(answer, known))
            command = UsePasskey(self._sign_in(passkey, secret), challenged_ms, count)
        async with self._gate.turn(request):
            await self._grants.commit(command)
            act_as(command.sign_in.grant)
            event = PasskeyEnrolled if link else PasskeyUsed
            await self._hubs.record(event(passkey.holder.subject, passkey.id))
        return api.PasskeySignIn(secret)

    async def _link(self, secret: str) -> Grant | None:
        """Return the link with which a visitor enrols a passkey. Raises a `refusal`.

        A visitor without a secret wants to sign in. Return None then, provided that any passkey
        exists.
        """
        if secret:
            link, _ = await self._gate.holder(secret, GrantKind.LINK)
            if not link.may_enrol:
                raise refusal("bad_link")
            return link
        if not (await self._node.replica.read()).tunnels.of(Passkey).records:
            raise refusal("no_passkey")
        return None

    async def _as_party[T](self, work: Callable[[RelyingParty], T]) -> T:
        """Work in a thread, since the first call has to import the library."""
        url = self._grants.portal()[0].url
        now = self._hubs.now()

        def run() -> T:
            import nefia.tls.openssl  # noqa: F401  It must configure OpenSSL before fido2 loads it.
            from nefia.hub.people.webauthn import RelyingParty

            return work(RelyingParty(url, self._challenge_key, now))

        async with self._working:
            return await self._hubs.in_thread(run)

    def _sign_in(self, passkey: Passkey, secret: str, by: str = "") -> AddGrant:
        _, service = self._grants.portal()
        name = passkey.holder.subject
        grant = Grant(hash_of(secret), GrantKind.SIGN_IN, service, name, passkey=passkey.id)
        return AddGrant(replace(grant, origin=passkey.origin), SIGN_IN_MS, by)

    @performs(api.PasskeyList)
    async def passkey_list(self, request: api.PasskeyList) -> api.Passkeys:
        await self._hubs.context.machine(request)
        return self._listed()

    @performs(api.PortalPasskeys)
    async def portal_passkeys(self, request: api.PortalPasskeys) -> api.Passkeys:
        await self._gate.admin(request.secret)
        return self._listed()

    def _listed(self) -> api.Passkeys:
        shown = [
            api.Passkey(
                id=each.id,
                name=each.holder.subject,
                person=each.holder.id,
                host=each.host,
                created_at=self._grants.instant(each.created_ms),
                used_at=self._grants.instant(each.used_ms),
            )
            for each in self._node.machine.tunnels.of(Passkey).records.values()
        ]
        return api.Passkeys(sorted(shown, key=lambda each: (each.name, each.created_at)))

    @performs(api.PasskeyRevoke)
    async def passkey_revoke(self, request: api.PasskeyRevoke) -> Revoked:
        await self._node.replica.read()
        who = await self._as_stored(request.who)
        return await self._revoke(RevokePasskeys(who), request.request_id)

    @performs(api.PortalRevokePasskey)
    async def portal_revoke_passkey(self, request: api.PortalRevokePasskey) -> Revoked:
        async with self._gate.turn(request):
            grant = await self._gate.admin(request.secret)
            who = await self._as_stored(request.who)
            return await self._revoke(RevokePasskeys(who, grant.hash))

    async def _as_stored(self, who: str) -> str:
        """Return the subject for which a name stands. An id is returned as it is."""
        return (await guest_for(self._hubs, composed(who))).subject

    async def _revoke(self, command: RevokePasskeys, request_id: str = "") -> Revoked:
        is_retry = self._node.machine.remembers(request_id)
        outcome = await self._grants.commit(command, request_id)
        assert isinstance(outcome, SweepOutcome)
        if outcome.affected and not is_retry:
            await self._hubs.record(PasskeysRevoked(command.who, outcome.affected))
        return Revoked(outcome.affected)
