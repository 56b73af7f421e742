"""A provider that answers refreshes on simulated time, and the portal's rounds that ask it."""

from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import trio

from nefia.api.hub.rechecks import ProviderAnswer, Question
from nefia.base.caller import FROM_PORTAL
from nefia.portal import rechecks
from nefia.portal.daemon import Daemon
from tests.hub.actions.office import Office, Visitor


class Directory:
    """`claims` has the accounts that are not blocked. Only a person's newest token works."""

    def __init__(self, office: Office) -> None:
        self.office, self.daemon = office, Daemon(self._exchange)
        self.claims: dict[str, tuple[str, ...]] = {}
        self.rotates = True
        self.fault = ""
        """If set, the outcome for everybody."""
        self.answers: list[tuple[str, str]] = []
        self.meanwhile: dict[str, Callable[[], Awaitable[object]]] = {}
        """What happens once, while the answer about this person is on its way."""
        self._tokens: dict[str, str] = {}
        self._numbers = count()

    def issue(self, subject: str) -> str:
        self._tokens[subject] = f"sesame-{next(self._numbers)}"
        return self._tokens[subject]

    async def sign_in(self, subject: str, *claims: str) -> Visitor:
        self.claims[subject] = claims or ("staff",)
        return await self.office.sign_in(subject, *claims, refresh_token=self.issue(subject))

    async def hire(self, *subjects: str) -> None:
        for subject in subjects:
            await (await self.sign_in(subject)).add_device("phone")

    async def refresh(self, question: Question) -> ProviderAnswer:
        who, number = question.subject, question.number
        if self.fault or not self.claims.get(who) or question.refresh_token != self._tokens[who]:
            answer = ProviderAnswer(number, self.fault or "refused", cause="it is down")
        else:
            token = self.issue(who) if self.rotates else ""
            answer = ProviderAnswer(number, "vouched", token, self.claims[who])
        self.answers.append((who, answer.outcome))
        await self.meanwhile.pop(who, trio.lowlevel.checkpoint)()
        return answer

    async def is_down(self) -> bool:
        return self.fault == "failed"

    async def round(self) -> None:
        self.answers.clear()
        issuer = self.office.portal.openid.issuer
        is_down = await self.is_down()
        with trio.move_on_after(30) as limit:
            await rechecks.one_round(self.daemon, issuer, self.refresh, is_provider_down=is_down)
        assert not limit.cancelled_caught, "the round does not end"

    async def lose_answer(self, subject: str) -> None:
        """End the portal as soon as the provider has answered about this person."""

        async def die() -> None:
            portal.cancel()
            await trio.sleep_forever()

        self.meanwhile[subject] = die
        with trio.CancelScope() as portal:
            await self.round()
        self.meanwhile.clear()

    async def warnings(self) -> dict[str, str]:
        status = await self.office.ask("status")
        assert "sesame" not in str(status)
        remarks = status.get("remarks", ())
        found = (each for each in remarks if each["code"].startswith("recheck_"))
        return {each["code"].removeprefix("recheck_"): str(each) for each in found}

    async def ask(self, action: str = "portal_recheck", **params: Any) -> Any:
        """Ask as if through the portal's socket."""
        before = FROM_PORTAL.set(True)
        try:
            return await self.office.ask(action, **params)
        finally:
            FROM_PORTAL.reset(before)

    async def _exchange(self, request: dict[str, Any]) -> dict[str, Any]:
        return {"ok": True, "result": await self.ask(**request)}
