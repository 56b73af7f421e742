"""Asks the provider again about everybody who has access, in rounds.

The portal keeps the time and talks to the provider. The daemon hands it one token at a time, so a
failover loses at most one. What the provider vouches for applies at once. All else is judged at the
end of the round, when it is known how many were refused. A new leader begins a new round.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from contextlib import suppress

import trio
from attrs import Factory, define
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.portal import refusal
from nefia.api.rechecks import NextQuestion, PortalRecheck, ProviderAnswer, Question
from nefia.api.remarks import rechecks as remarks
from nefia.api.status import Status
from nefia.base.caller import set_caller
from nefia.base.errors import Conflict
from nefia.base.text import format_duration, printable
from nefia.config.schema.portal import OpenIdConfig
from nefia.hub.actions.gate import Gate
from nefia.hub.peers import claims as by_claims
from nefia.hub.people.tokens import Token, Tokens
from nefia.hub.people.verdict import MANY, verdict
from nefia.hub.vault import Vault
from nefia.state.records import Identity
from nefia.state.tunnels.rule import standing

MAX_CAUSE_CHARACTERS = 400
NAMED_PEOPLE = 20


@define
class _Round:
    waiting: deque[Identity]
    """Who is still to be asked about. The first stays until the answer is stored."""
    handed_out: Token | None = None
    """The first one's token as it was before the open question, if there is one."""
    vouched: set[Identity] = Factory(set)
    refused: set[Identity] = Factory(set)
    """Those whose refusal neither a suspension nor a lost token explains."""
    unjudged: dict[Identity, ProviderAnswer] = Factory(dict)
    has_asked_twice: bool = False

    def asks_twice(self) -> bool:
        """Ask once more about the refused, and then about some others. Tell whether anybody waits.

        A directory that was down at either end of the round would look like a few dismissals.
        """
        if self.refused and self.vouched and not self.has_asked_twice:
            self.has_asked_twice = True
            self.waiting += _in_order(self.refused) + _in_order(self.vouched)[:MANY]
        return bool(self.waiting)


@define
class _Findings:
    """What the leader of one term knows. A person is in at most one of the collections."""

    term: int
    finished_ms: int
    round: _Round | None = None
    no_token: set[Identity] = Factory(set)
    causes: dict[Identity, str] = Factory(dict)
    grace_ends_ms: dict[Identity, int] = Factory(dict)

    def forget(self, who: Identity) -> None:
        self.no_token.discard(who)
        self.causes.pop(who, None)
        self.grace_ends_ms.pop(who, None)


class Rechecks:
    def __init__(self, gate: Gate) -> None:
        self._gate, self._hubs, self._node = gate, gate.hubs, gate.hubs.node
        self._provider = gate.provider
        self._questions = 0
        self._findings = _Findings(term=0, finished_ms=0)
        self._node.annotators.append(self._annotate)

    @property
    def _found(self) -> _Findings:
        if self._findings.term != self._node.term:
            self._findings = _Findings(self._node.term, self._hubs.now())
        return self._findings

    async def _tokens(self, openid: OpenIdConfig) -> Tokens:
        vault = await Vault.open(self._hubs, self._gate.grants.portal()[1])
        return Tokens(vault, openid.issuer, openid.client_id)

    async def signed_in(self, who: Identity, secret: str, openid: OpenIdConfig | None) -> None:
        """Keep the token of a sign-in, which outdates all earlier answers. Call it in a turn."""
        # A stranger has no record, and neither has anybody below feature level 5.
        if not (openid and openid.recheck and self._node.machine.tunnels.person(who).name):
            return
        if round_ := self._found.round:
            round_.unjudged.pop(who, None)
            if round_.waiting and round_.waiting[0] == who:
                round_.handed_out = None
        self._found.forget(who)
        with suppress(Conflict):
            tokens = await self._tokens(openid)
            # A visitor can leave offline access out of the request, which must not end the checks.
            token = Token(secret) if secret else tokens.get(who)
            await tokens.put(who, None if token and token.refused_ms else token)
            if tokens.get(who):
                return
        self._found.no_token.add(who)

    @performs(PortalRecheck)
    async def portal_recheck(self, request: PortalRecheck) -> NextQuestion:
        async with self._gate.turn(request):
            await self._node.replica.read()
            found, openid = self._found, self._gate.grants.portal()[0].openid
            if openid is None or request.issuer != openid.issuer:
                raise refusal("not_allowed")
            set_caller("the provider")
            tokens = await self._tokens(openid)
            if found.round is None or not openid.recheck:
                found.round = await self._begin(tokens, openid)
            if request.answer and request.answer.number == self._questions:
                await self._take(found.round, tokens, _understood(request.answer, openid))
            if question := await self._next(found.round, tokens):
                return NextQuestion(question)
            await self._judge(found.round, tokens, openid)
            found.round, found.finished_ms = None, self._hubs.now()
            return NextQuestion(None)

    async def _begin(self, tokens: Tokens, openid: OpenIdConfig) -> _Round:
        people, found = await self._holders() if openid.recheck else [], self._found
        await tokens.keep_only(people)
        for who in {*found.no_token, *found.causes, *found.grace_ends_ms}.difference(people):
            found.forget(who)
        return _Round(deque(people))

    async def _holders(self) -> list[Identity]:
        """Return who has an unexpired device, sign-in or invitation, even while suspended."""
        tunnels, now_ms = self._node.machine.tunnels, self._hubs.now()
        peers, profiles = tunnels.table.records, tunnels.profiles.table.records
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
                round_.handed_out, self._questions = token, self._questions + 1
                return Question(self._questions, who.subject, token.secret)
            round_.handed_out = None
            self._found.forget(round_.waiting.popleft())
            self._found.no_token.add(who)
            await trio.lowlevel.checkpoint()
        return None

    async def _take(self, round_: _Round, tokens: Tokens, answer: ProviderAnswer) -> None:
        if (token := round_.handed_out) is None:
            return
        who, secret = round_.waiting[0], answer.refresh_token or token.secret
        refused_ms = token.refused_ms or float(self._hubs.now())
        if answer.outcome == "vouched" or answer.refresh_token:
            token = Token(secret, rotates=secret != token.secret)
        if answer.outcome == "refused":
            token = replace(token, refused_ms=refused_ms)
        if answer.outcome != "lost":
            await tokens.put(who, token)
        if answer.outcome == "vouched":
            await self._provider.vouch(who, "", answer.claims, answer.admin_claims)
            self._found.forget(who)
            round_.vouched.add(who)
            round_.refused.discard(who)
            round_.unjudged.pop(who, None)
        elif not self._node.machine.tunnels.person(who).is_refused:
            round_.unjudged[who] = answer
            if answer.outcome == "refused" and not token.may_be_spent:
                round_.vouched.discard(who)
                round_.refused.add(who)
        round_.waiting.popleft()
        round_.handed_out = None

    async def _judge(self, round_: _Round, tokens: Tokens, openid: OpenIdConfig) -> None:
        for who, answer in list(round_.unjudged.items()):
            await trio.lowlevel.checkpoint()
            self._found.forget(who)
            if (token := tokens.get(who)) is None:
                continue  # The tunnel's key or the client has changed meanwhile.
            ends_ms = round(token.refused_ms + openid.recheck_grace * 1000)
            match verdict(
                is_refusal=answer.outcome == "refused",
                may_be_spent=token.may_be_spent,
                refused=len(round_.refused),
                vouched=len(round_.vouched),
                grace_left_ms=ends_ms - self._hubs.now(),
            ):
                case "suspend":
                    await self._provider.refuse(who)
                case "grace":
                    self._found.grace_ends_ms[who] = ends_ms
                case "warn":
                    self._found.causes[who] = printable(answer.cause, MAX_CAUSE_CHARACTERS)
            del round_.unjudged[who]

    def _annotate(self, status: Status) -> None:
        portal = self._gate.grants.configured() if self._node.leads else None
        if not (portal and portal.openid and portal.openid.recheck):
            return
        found = self._found
        if (seconds := (self._hubs.now() - found.finished_ms) // 1000) > portal.openid.recheck:
            status.add(remarks.RecheckOverdue(format_duration(seconds)))
        if people := self._named(found.no_token):
            status.add(remarks.RecheckNoToken(*people))
        if people := self._named(found.causes):
            status.add(remarks.RecheckFailed(*people, next(reversed(found.causes.values()))))
        if people := self._named(found.grace_ends_ms):
            until = self._gate.grants.instant(min(found.grace_ends_ms.values()))
            status.add(remarks.RecheckGrace(*people, until))

    def _named(self, people: Collection[Identity]) -> tuple[str, int] | None:
        """Name and count those who are not kept out anyway."""
        person, now_ms = self._node.machine.tunnels.person, self._hubs.now()
        active = [who for who in _in_order(people) if standing(person(who), now_ms) == "active"]
        names = [f"{self._provider.known_name(who)} ({who.id})" for who in active[:NAMED_PEOPLE]]
        more = f" and {len(active) - len(names)} more" * (len(active) > len(names))
        return (", ".join(names) + more, len(active)) if active else None


def _understood(answer: ProviderAnswer, openid: OpenIdConfig) -> ProviderAnswer:
    """Count an answer without claims among the refusals, unless everybody is admitted.

    Authelia answers like that for a deleted account, and for all while its directory is down.
    """
    is_empty = answer.outcome == "vouched" and not (answer.claims or answer.admin_claims)
    if is_empty and not by_claims.admit((), openid):
        return replace(answer, outcome="refused")
    return answer


def _in_order(people: Collection[Identity]) -> list[Identity]:
    return sorted(people, key=lambda who: who.subject)
