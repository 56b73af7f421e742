"""Asks the OpenID provider again about everybody who has access, in rounds.

Ann leaves the company, and her account is blocked. She never signs in again, but her laptop still
connects. So the portal regularly redeems each person's refresh token. Either the provider *vouches*
for the person, or its answer is a *loss*: a refusal, or claims that give less access.

An answer without a loss applies at once. Losses are judged at the end of the round, because many
losses together suggest a broken provider. A doubtful loss is *held* until its grace period ends.
Somebody about whom the provider cannot be asked gets a deadline to sign in again. `people.findings`
lists these states.

The portal starts the rounds and talks to the provider. The daemon hands it one token at a time,
since a provider may replace a token at each use. So a failover loses at most one token. A new
leader begins a new round.

The outcome "lost" is no loss: the provider's answer never arrived. The provider may have replaced
the token all the same, so the token *may be spent*, and its next refusal proves nothing.

"In a turn" means within `Gate.turn`, which runs the portal's changes one at a time.
"""

from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress

import trio
from attrs import Factory, define
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.hub.portal import PortalSignIn, refusal
from nefia.api.hub.rechecks import NextQuestion, PortalRecheck, ProviderAnswer, Question
from nefia.base.caller import set_caller
from nefia.base.errors import Conflict
from nefia.base.text import printable
from nefia.config.schema.portal import OpenIdConfig
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.lifetimes import start_lifetimes
from nefia.hub.people.deadlines import Deadlines
from nefia.hub.people.findings import AtRisk, Failed, Finding, HeldLoss, Loss, NoToken, risk_of
from nefia.hub.people.tokens import Token, Tokens
from nefia.hub.people.verdict import MANY, Tally
from nefia.hub.vault import Vault
from nefia.state.records import Identity
from nefia.state.tunnels.rule import standing

MAX_CAUSE_CHARACTERS = 400


@define
class _Round:
    """`vouched` and `losing` are for the tally. A later failure takes nobody out of them."""

    waiting: deque[Identity]
    """Who is still to be asked about. The first stays until the answer is stored."""
    handed_out: Token | None = None
    """While a question is open, the token of `waiting[0]` as it was before the question."""
    vouched: set[Identity] = Factory(set)
    """Those who lose nothing."""
    losing: set[Identity] = Factory(set)
    """Those who lose something, unless a lost token explains it."""
    failed: dict[Identity, str] = Factory(dict)
    """Those about whom there is no usable answer, each with the cause."""
    unjudged: dict[Identity, Loss] = Factory(dict)
    """The losses that wait for the end of the round."""
    has_asked_twice: bool = False

    def asks_twice(self) -> bool:
        """Ask once more about those with a loss, and about some others. Tell whether anybody waits.

        A directory that was down at either end of the round would look like a few dismissals.
        """
        if self.losing and self.vouched and not self.has_asked_twice:
            self.has_asked_twice = True
            self.waiting += _in_order(self.losing) + _in_order(self.vouched)[:MANY]
        return bool(self.waiting)

    def forget(self, who: Identity) -> None:
        self.unjudged.pop(who, None)
        self.failed.pop(who, None)


@define
class Findings:
    """What the leader of one term knows."""

    term: int
    finished_ms: int
    round: _Round | None = None
    by_person: dict[Identity, Finding] = Factory(dict)
    """The newest finding is last."""

    def note(self, who: Identity, finding: Finding) -> None:
        self.forget(who)
        self.by_person[who] = finding

    def forget(self, who: Identity) -> None:
        self.by_person.pop(who, None)

    def of_kind[F: Finding](self, kind: type[F]) -> dict[Identity, F]:
        return {who: each for who, each in self.by_person.items() if isinstance(each, kind)}


class Rechecks:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._node = gate.hubs.node
        self._provider = gate.provider
        self._deadlines = Deadlines(gate.hubs)
        self._questions = 0
        self._findings = Findings(term=0, finished_ms=0)

    @property
    def found(self) -> Findings:
        if self._findings.term != self._node.term:
            self._findings = Findings(self._node.term, self._hubs.now())
        return self._findings

    @property
    def openid(self) -> OpenIdConfig | None:
        """The portal's provider, if it is asked again."""
        portal = self._gate.grants.configured()
        return portal.openid if portal and portal.recheck else None

    async def tokens(self, issuer: str, client_id: str) -> Tokens:
        vault = await Vault.open(self._hubs, self._gate.grants.portal()[1])
        return Tokens(vault, issuer, client_id)

    # Sign-ins.

    async def sign_in(self, who: Identity, name: str, said: PortalSignIn) -> tuple[str, ...]:
        """Apply a sign-in, and return its claim values as `Provider.vouch`. Call it in a turn."""
        if (openid := self.openid) and (loss := self._repeated_loss(who, said)):
            # Otherwise an administrator who looks into the fault would lose the tunnel by it.
            await self._replace_held_token(who, said.refresh_token, openid)
            return await self._provider.apply_to_sign_ins(who, loss)
        values = await self._provider.vouch(who, name, said.claims, said.admin_claims)
        # A stranger has no record, and neither has anybody below feature level 5.
        if (openid := self.openid) and self._node.machine.tunnels.person(who).name:
            await self._start_afresh(who, said.refresh_token, openid)
        return values

    def _repeated_loss(self, who: Identity, said: PortalSignIn) -> Loss | None:
        """Return the loss in a sign-in's claims, if one of that kind is held for the person."""
        held = self.found.by_person.get(who)
        if not isinstance(held, HeldLoss):
            return None
        answer = ProviderAnswer(0, "vouched", "", said.claims, said.admin_claims)
        loss = self._provider.loss_in(answer, who)
        return loss if loss and loss.risk == held.loss.risk else None

    async def _replace_held_token(self, who: Identity, secret: str, openid: OpenIdConfig) -> None:
        """The new token inherits the start of the grace, so that no sign-in extends that."""
        with suppress(Conflict):
            tokens = await self.tokens(openid.issuer, openid.client_id)
            if secret and (old := tokens.get(who)):
                self._drop_open_question(who)
                await tokens.put(who, Token(secret, refused_ms=old.refused_ms))

    def _drop_open_question(self, who: Identity) -> None:
        """Ignore the pending answer about this person, since it is about their former token."""
        round_ = self.found.round
        if round_ and round_.waiting and round_.waiting[0] == who:
            round_.handed_out = None

    async def _start_afresh(self, who: Identity, secret: str, openid: OpenIdConfig) -> None:
        """Keep the token of a sign-in, which outdates all earlier answers."""
        if round_ := self.found.round:
            round_.forget(who)
        self._drop_open_question(who)
        self.found.forget(who)
        if await self._keep_token(who, secret, openid):
            await self._deadlines.clear([who])
        else:
            self.found.note(who, NoToken())
            await self._deadlines.renew(who)

    async def _keep_token(self, who: Identity, secret: str, openid: OpenIdConfig) -> bool:
        """Store a sign-in's token, and tell whether the person has a usable one now."""
        with suppress(Conflict):
            tokens = await self.tokens(openid.issuer, openid.client_id)
            # A visitor can leave offline access out of the request, which must not end the checks.
            token = Token(secret) if secret else tokens.get(who)
            if token:
                await tokens.put(who, None if token.refused_ms else token)
            return tokens.get(who) is not None
        return False

    # Rounds.

    @performs(PortalRecheck)
    async def portal_recheck(self, request: PortalRecheck) -> NextQuestion:
        async with self._gate.turn(request):
            await self._node.replica.read()
            found = self.found
            openid = self._gate.grants.portal()[0].openid
            if openid is None or request.issuer != openid.issuer:
                raise refusal("not_allowed")
            set_caller("the provider")
            tokens = await self.tokens(openid.issuer, openid.client_id)
            if found.round is None or not self.openid:
                found.round = await self._begin(tokens, openid)
            round_ = found.round
            if request.answer and request.answer.number == self._questions:
                await self._take(round_, tokens, request.answer)
            if question := await self._next(round_, tokens):
                return NextQuestion(question)
            tally = Tally(
                vouched=len(round_.vouched),
                losses=len(round_.losing),
                failures=len(round_.failed),
                is_provider_down=request.is_provider_down,
            )
            await self._judge_losses(round_, tally, tokens, openid)
            await self._judge_unchecked(round_, tally, openid)
            found.round = None
            found.finished_ms = self._hubs.now()
            return NextQuestion(None)

    async def _begin(self, tokens: Tokens, openid: OpenIdConfig) -> _Round:
        """Return a new round, after dropping the tokens and deadlines that nobody needs."""
        await start_lifetimes(self._gate, openid)
        people = await self.holders() if self.openid else []
        found = self.found
        for who in set(found.by_person).difference(people):
            found.forget(who)
        checked = await tokens.usable_among(people)
        await self._deadlines.clear(_in_order(set(self._deadlines.people()).difference(people)))
        unchecked = [who for who in people if who not in checked]
        await self._deadlines.start(unchecked)
        if self._deadlines.could_rollback_help():
            # A token of another client, issuer or key cannot be told from one that nobody needs.
            known = {each.identity for each in self._node.machine.tunnels.people.records.values()}
            await tokens.delete(known.difference(people))
        else:
            await tokens.keep_only(checked)
        return _Round(deque(people))

    async def holders(self) -> list[Identity]:
        """Return who has an unexpired device, sign-in or invitation, even while suspended."""
        tunnels = self._node.machine.tunnels
        now_ms = self._hubs.now()
        peers = tunnels.table.records
        profiles = tunnels.profiles.table.records
        grants = tunnels.grants.table.records

        def find() -> list[Identity]:
            live = (
                key
                for key, peer in peers.items()
                if not (peer.is_removed or 0 < peer.expires_ms <= now_ms)
            )
            found = {profiles[key].identity for key in live if key in profiles}
            found.update(*(each.people for each in grants.values() if now_ms < each.expires_ms))
            return _in_order([who for who in found if who and not who.is_local])

        return await self._hubs.in_thread(find)

    async def _next(self, round_: _Round, tokens: Tokens) -> Question | None:
        while round_.waiting or round_.asks_twice():
            who = round_.waiting[0]
            if token := tokens.get(who):
                await tokens.put(who, replace(token, may_be_spent=token.rotates))
                round_.handed_out = token
                self._questions += 1
                return Question(self._questions, who.subject, token.secret)
            round_.handed_out = None
            round_.waiting.popleft()
            self.found.note(who, NoToken())
            await trio.lowlevel.checkpoint()
        return None

    async def _take(self, round_: _Round, tokens: Tokens, answer: ProviderAnswer) -> None:
        """Store the answer to the open question. A loss waits for the end of the round."""
        if (token := round_.handed_out) is None:
            return
        who = round_.waiting[0]
        loss = self._provider.loss_in(answer, who)
        token = self._token_after(answer, token, is_loss=loss is not None)
        if answer.outcome != "lost":
            await tokens.put(who, token)
        is_kept_out = self._node.machine.tunnels.person(who).is_refused
        round_.forget(who)
        if answer.outcome in ("failed", "lost"):
            if not is_kept_out:
                round_.failed[who] = answer.cause
        elif loss is None:
            await self._provider.vouch(who, "", answer.claims, answer.admin_claims)
            self.found.forget(who)
            round_.vouched.add(who)
            round_.losing.discard(who)
        elif not is_kept_out:
            await self._provider.apply_to_sign_ins(who, loss)
            round_.unjudged[who] = loss
            if not token.may_be_spent:
                round_.vouched.discard(who)
                round_.losing.add(who)
        if answer.outcome in ("vouched", "refused"):
            await self._deadlines.clear([who])
        round_.waiting.popleft()
        round_.handed_out = None

    def _token_after(self, answer: ProviderAnswer, token: Token, *, is_loss: bool) -> Token:
        secret = answer.refresh_token or token.secret
        refused_ms = token.refused_ms or float(self._hubs.now())
        if answer.outcome == "vouched" or answer.refresh_token:
            token = Token(secret, rotates=secret != token.secret)
        return replace(token, refused_ms=refused_ms) if is_loss else token

    async def _judge_losses(
        self, round_: _Round, tally: Tally, tokens: Tokens, openid: OpenIdConfig
    ) -> None:
        for who, loss in list(round_.unjudged.items()):
            await trio.lowlevel.checkpoint()
            self.found.forget(who)
            if (token := tokens.get(who)) is None:
                continue  # The tunnel's key or the client has changed meanwhile.
            ends_ms = round(token.refused_ms + openid.recheck_grace * 1000)
            left_ms = ends_ms - self._hubs.now()
            if tally.holds_loss(may_be_spent=token.may_be_spent, grace_left_ms=left_ms):
                shown = loss._replace(risk="token_lost") if token.may_be_spent else loss
                self.found.note(who, HeldLoss(shown, ends_ms))
            else:
                await self._provider.apply_loss(who, loss)
            del round_.unjudged[who]

    async def _judge_unchecked(self, round_: _Round, tally: Tally, openid: OpenIdConfig) -> None:
        """Keep out those who have not signed in in time, unless an outage is to blame."""
        for who, cause in round_.failed.items():
            self.found.note(who, Failed(printable(cause, MAX_CAUSE_CHARACTERS)))
        unchecked = [*self.found.of_kind(NoToken)] if tally.can_people_sign_in else []
        if tally.are_failures_personal:
            await self._deadlines.start(round_.failed)
            unchecked += round_.failed
        set_caller("recheck_sign_in")
        for who in _in_order(unchecked):
            is_kept_out = self._node.machine.tunnels.person(who).is_refused
            if self._deadlines.has_passed(who, openid) and not is_kept_out:
                await self._provider.refuse(who)

    # What administrators and the people themselves are told.

    async def confirm(self, who: Identity) -> None:
        """Apply a held loss now. Call it in a turn."""
        found = self.found
        held = found.by_person[who]
        assert isinstance(held, HeldLoss)
        await self._provider.apply_loss(who, held.loss)
        found.forget(who)
        if found.round:
            found.round.forget(who)

    def risks(self) -> Iterator[AtRisk]:
        """Yield the people at risk in no order, except those whom an administrator keeps out."""
        if (openid := self.openid) is None:
            return
        findings = self.found.by_person
        for who in dict.fromkeys([*findings, *self._deadlines.people()]):
            if risk := risk_of(
                who,
                standing=self.standing(who),
                finding=findings.get(who),
                deadline_ms=self._deadlines.ends_ms(who, openid),
                now_ms=self._hubs.now(),
            ):
                yield risk

    def has_risks(self) -> bool:
        return any(each.risk != "lapsed" for each in self.risks())

    def sign_in_by(self, who: Identity) -> str | None:
        ends_ms = self._deadlines.ends_ms(who, self.openid) if self.openid else None
        return None if ends_ms is None else self._gate.grants.instant(ends_ms)

    def standing(self, who: Identity) -> str:
        return standing(self._node.machine.tunnels.person(who), self._hubs.now())


def _in_order(people: Collection[Identity]) -> list[Identity]:
    return sorted(people, key=lambda who: who.subject)
