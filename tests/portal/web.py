"""The portal's application in front of the real handlers of a simulated cluster."""

from pathlib import Path
from typing import Any

import pytest

from nefia.base.errors import NefiaError
from nefia.portal.app import create_app
from nefia.portal.daemon import Daemon
from nefia.portal.settings import Settings
from tests.hub.actions.conftest import office, unformed
from tests.hub.actions.office import PORTAL, Office
from tests.portal.browser import Browser, Page

__all__ = ["Web", "office", "unformed", "web"]


class Web:
    def __init__(self, office: Office) -> None:
        self.office = office
        self.sent: list[dict[str, Any]] = []
        self.refuses: dict[str, BaseException] = {}
        """The error with which an action fails once, before the daemon gets it."""
        self.loses: set[str] = set()
        """The actions whose next answer is lost."""
        self.restart()

    def restart(self, url: str = PORTAL.url) -> None:
        """Replace the process, as a failover does."""
        self.url = url
        self._app = create_app(Settings(url=url, socket=Path("unused")), Daemon(self._exchange))

    async def __call__(self, scope, receive, send) -> None:
        await self._app(scope, receive, send)

    async def _exchange(self, request: dict[str, Any]) -> dict[str, Any]:
        self.sent.append(request)
        action = request["action"]
        if action in self.refuses:
            raise self.refuses.pop(action)
        try:
            answer = {"ok": True, "result": await self.office.ask(**request)}
        except NefiaError as error:
            answer = {"ok": False, "error": error.to_json()}
        if action in self.loses:
            self.loses.remove(action)
            raise EOFError
        return answer

    def browser(self, address: str = "192.0.2.1") -> Browser:
        return Browser(self, self.url, address)

    async def invited(self, name: str = "laptop", **params: str) -> tuple[Browser, Page]:
        if "person" not in params:
            params.setdefault("owner", name)
        browser, link = self.browser(), await self.office.tunnel("invite", name=name, **params)
        return browser, await browser.open(link["url"])

    async def admin(self, name: str = "desk") -> Browser:
        browser, link = self.browser(), await self.office.link(name)
        await browser.press(await browser.open(f"/login/{link.secret}"), "Sign in")
        return browser

    async def staff(self, subject: str, *claims: str) -> Browser:
        browser, visitor = self.browser(), await self.office.sign_in(subject, *claims)
        browser.client.cookies.set("__Host-nefia-sign-in", visitor.secret)
        return browser

    async def names(self) -> set[str]:
        """Return the peers that are not in the tunnel's file."""
        peers = (await self.office.tunnel("list"))["peers"]
        return {each["name"] for each in peers} - {"printer", "branch"}


@pytest.fixture
async def web(office: Office) -> Web:
    return Web(office)
