"""The checks that every request passes, and the headers of every response."""

from collections import OrderedDict
from ipaddress import IPv6Address

import trio
from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from nefia.base.text import ip_of
from nefia.portal.site import Problem, Site

HEADERS = {
    "content-security-policy": "default-src 'none'; style-src 'self'; script-src 'self'; "
    "img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; "
    "base-uri 'none'",
    "cache-control": "no-store",
    # Paths hold secrets. With `no-referrer`, browsers would also send `Origin: null`.
    "referrer-policy": "strict-origin",
    "x-content-type-options": "nosniff",
    "x-robots-tag": "noindex",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}

MAX_TARGET_BYTES = 8 << 10
"""The longest path and query. Some providers' authorization codes have several kilobytes."""

# These allow a hundred people behind one address to set up a device in the same minute.
TOKENS_PER_SECOND = 50
MAX_TOKENS = 3_000
CHANGE_TOKENS = 10
"""The price of a request that may write to the Raft log or call the provider. Others cost 1."""
MAX_ADDRESSES = 4_096


class RateLimit:
    """A token bucket for each of the most recent addresses."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def allows(self, address: str, price: int) -> bool:
        now = trio.current_time()
        tokens, counted_at = self._buckets.pop(address, (MAX_TOKENS, now))
        tokens = min(MAX_TOKENS, tokens + (now - counted_at) * TOKENS_PER_SECOND)
        allowed = tokens >= price
        self._buckets[address] = (tokens - price if allowed else tokens, now)
        if len(self._buckets) > MAX_ADDRESSES:
            self._buckets.popitem(last=False)
        return allowed


def visitor(request: Request) -> str:
    """Return the address that a request counts against. An IPv6 /64 is one address."""
    ip = ip_of(request.client.host if request.client else "")
    if isinstance(ip, IPv6Address):
        return str(ip.ipv4_mapped or ip.packed[:8].hex())
    return str(ip)


class Checked:
    """Wraps the whole application, so that the page for a bug gets the headers too."""

    def __init__(self, app: ASGIApp, site: Site) -> None:
        self._app = app
        self._site = site
        self._limit = RateLimit()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        request = Request(scope)
        app = self._app
        try:
            self._check(request)
        except Problem as problem:
            app = self._site.problem(request, problem.status, problem.title, problem.text)
        await app(scope, receive, send_with_headers)

    def _check(self, request: Request) -> None:
        settings = self._site.settings
        scope = request.scope
        reads = request.method in ("GET", "HEAD")
        price = 1 if reads and not scope["path"].startswith("/openid/") else CHANGE_TOKENS
        if not self._limit.allows(visitor(request), price):
            text = "Too many requests have come from your network. Try again in a minute."
            raise Problem(429, "Please wait a moment", text)
        host = request.headers.get("host", "").lower()
        if host.removesuffix(":443" if settings.is_https else ":80") != settings.host:
            text = f"The portal is at {settings.url}. A proxy must pass on the Host header."
            raise Problem(421, "This is the wrong address", text)
        if len(scope["path"]) + len(scope["query_string"]) > MAX_TARGET_BYTES:
            raise Problem(414, "This address is too long", "Check the link that you have opened.")
        if not reads and request.headers.get("origin") != settings.url:
            text = "The form did not come from this portal, so nothing was changed."
            raise Problem(403, "This request was refused", text)
