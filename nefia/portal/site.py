"""What all pages share: templates, cookies, forms and the way to the daemon."""

import hashlib
import hmac
import json
import re
import secrets
from collections.abc import Mapping
from contextlib import aclosing
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote, unquote

import jinja2
import trio
from attrs import field, frozen
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from nefia.base.text import without_controls
from nefia.portal import words
from nefia.portal.daemon import Daemon
from nefia.portal.settings import Settings
from nefia.portal.times import Times

MAX_FORM_BYTES = 96 << 10
"""The download of a file with 1,000 IPv6 routes has to fit."""
MAX_FORM_FIELDS = 432
"""A list of 200 assignments has two checkboxes for each."""
FORM_TIMEOUT_SECONDS = 10

SIGN_IN = "sign-in"
SIGN_IN_SECONDS = 30 * 24 * 3600
"""How long a browser keeps the cookie. The daemon decides how long the sign-in is valid."""
SEED = "seed"
SEED_SECONDS = 30 * 60
MAX_SEEDS = 20
"""How many forms with a seed a browser can have open. Each adds 110 bytes to every request."""
ZONE = "zone"
NOTICE = "notice"
NOTICE_SECONDS = 60

_SECRET = re.compile(r"[A-Za-z0-9_-]{22,128}")
_HERE = Path(__file__).parent


class Problem(Exception):
    """Ends a request with a page that says what is wrong."""

    def __init__(self, status: int, title: str, text: str) -> None:
        super().__init__(title)
        self.status = status
        self.title = title
        self.text = text


class Stale(Exception):
    """Ends a request from a page that is no longer true. The page at `back` shows the present."""

    def __init__(self, back: str, what: str) -> None:
        super().__init__(what)
        self.back = back
        self.what = what


class Form(dict[str, str]):
    """The submitted fields. A missing one is empty."""

    def __missing__(self, name: str) -> str:
        return ""


@frozen
class Namesakes:
    """Tells a page, a notice or a file what sets a person apart from others of that name."""

    marks: Mapping[str, str] = field(factory=dict)
    """The address or the id of each person who has a namesake, by id."""
    asked: set[str] = field(factory=set)
    """The ids of the people whom the template has shown."""

    def mark_of(self, person_id: str) -> str:
        self.asked.add(person_id)
        return self.marks.get(person_id, "")

    def who(self, person_id: str | None, name: str) -> str:
        """Return a person's name, with their address or id if somebody else has that name too."""
        mark = self.mark_of(person_id) if person_id else ""
        return f"{name} ({mark})" if mark else name


def is_secret(text: str) -> bool:
    """Whether it is worth asking the daemon about the secret of a link or a sign-in."""
    return _SECRET.fullmatch(text) is not None


def token(secret: bytes) -> str:
    """Return the text of a link or a sign-in for 128 of these bits. Chat programs would cut a
    final `-` or `_` off a link in base64."""
    return secret[:16].hex()


class Site:
    """It reads all its files at once, since the process may lose the right to read them."""

    def __init__(self, settings: Settings, daemon: Daemon) -> None:
        self.settings = settings
        self.ask = daemon.ask
        self.static = {each.name: each.read_bytes() for each in (_HERE / "static").iterdir()}
        self._prefix = "__Host-nefia-" if settings.is_https else "nefia-"
        self._templates = _compile_templates()
        self._version = hashlib.sha256(repr(sorted(self.static.items())).encode()).hexdigest()[:8]

    # Responses.

    def page(self, request: Request, template: str, status: int = 200, **values: Any) -> Response:
        tone, _, notice = unquote(self.cookie(request, NOTICE)).partition(" ")
        defaults = {
            "settings": self.settings,
            "version": self._version,
            "words": words,
            "times": self.times(request),
            "zone_cookie": self._prefix + ZONE,
            "me": getattr(request.state, "me", None),
            "path": request["path"],
            "asked": request.query_params,
            "csrf": self._csrf_token(request),
            "form_id": secrets.token_hex(16),
            "notice": notice and (tone, notice),
            "form": getattr(request.state, "form", Form()),
            "wrong": {},
            "namesakes": Namesakes(),
        }
        text = self._templates.get_template(f"{template}.html").render(defaults | values)
        response = HTMLResponse(text, status)
        if notice:
            self.delete_cookie(response, NOTICE)
        return response

    def problem(self, request: Request, status: int, title: str, text: str) -> Response:
        response = self.page(request, "problem", status, title=title, text=text)
        if status == 429:
            response.headers["retry-after"] = "60"
        return response

    def redirect(self, to: str, notice: str = "", tone: str = "good") -> Response:
        """The notice travels in a cookie, so that no link can make the portal say something."""
        response = RedirectResponse(to, 303)
        if notice:
            self.set_cookie(response, NOTICE, quote(f"{tone} {notice}", safe=""), NOTICE_SECONDS)
        return response

    def signed_in(self, secret: str) -> Response:
        response = self.redirect("/")
        self.set_cookie(response, SIGN_IN, secret, SIGN_IN_SECONDS)
        return response

    # Cookies.

    def cookie(self, request: Request, name: str) -> str:
        """Starlette's parser strips more from a name than browsers do, so a sibling domain could
        pass off its own cookie as one with the prefix `__Host-`."""
        header = "; ".join(request.headers.getlist("cookie"))
        found = re.search(f"(?:^|; ?){self._prefix}{name}=([^;]*)", header)
        return found[1] if found else ""

    def times(self, request: Request) -> Times:
        return Times.from_cookie(self.cookie(request, ZONE))

    def set_cookie(self, response: Response, name: str, value: str, seconds: int) -> None:
        # A browser would withhold a Strict cookie after the provider's redirect.
        secure = self.settings.is_https
        name = self._prefix + name
        response.set_cookie(name, value, seconds, secure=secure, httponly=True, samesite="lax")

    def delete_cookie(self, response: Response, name: str) -> None:
        self.set_cookie(response, name, "", 0)

    # Forms.

    async def form(self, request: Request) -> Form:
        """Read a form that its address authorizes, as an invitation's does."""
        body = bytearray()
        try:
            with trio.fail_after(FORM_TIMEOUT_SECONDS):
                async with aclosing(request.stream()) as chunks:
                    async for chunk in chunks:
                        body += chunk
                        if len(body) > MAX_FORM_BYTES:
                            raise Problem(413, "This form is too large", "Go back, and enter less.")
            fields = parse_qsl(body.decode(), max_num_fields=MAX_FORM_FIELDS, errors="strict")
        except trio.TooSlowError, ClientDisconnect, ValueError:
            raise Problem(400, "The form did not arrive whole", "Go back, and try again.") from None
        # A pasted table may begin with an empty cell.
        form = Form({name: it if "\n" in it.strip() else it.strip() for name, it in fields})
        request.state.form = form
        return form

    async def signed_form(self, request: Request) -> Form:
        """Read a form that the sign-in's cookie authorizes, and check its CSRF token."""
        form = await self.form(request)
        if not hmac.compare_digest(form["csrf"].encode(), self._csrf_token(request).encode()):
            text = "It belongs to an earlier sign-in, so this attempt has changed nothing."
            raise Problem(403, "This page is out of date", f"{text} Open it again.")
        return form

    def _csrf_token(self, request: Request) -> str:
        """Any node derives the same token, so an open form survives a failover."""
        return _digest(self.cookie(request, SIGN_IN), "csrf")

    # A form whose answer holds a new secret: a private key, an invitation or a sign-in.
    #
    # The answer may be lost in a failover, and the portal stores nothing. So it derives the secret
    # from the request and from a random seed in a cookie. A repeated request yields the same secret
    # on any node, and the daemon accepts it again. A private key lasts too long for that: it is
    # random, and the derived secret only lets the browser replace it.
    #
    # Each such form comes with a new seed, and carries its digest. So a cookie that somebody else
    # has planted or read beforehand is never used. Each seed has a cookie of its own, so that a
    # form in a second tab does not displace it.

    def seeded_page(
        self, request: Request, template: str, status: int = 200, **values: Any
    ) -> Response:
        seed = secrets.token_hex(32)
        digest = _digest(seed, SEED)
        response = self.page(request, template, status, seed_digest=digest, **values)
        for oldest in self.seed_cookies(request)[: 1 - MAX_SEEDS]:
            self.delete_cookie(response, oldest)
        self.set_cookie(response, seed_cookie(request, digest), seed, SEED_SECONDS)
        return response

    def seed_cookies(self, request: Request) -> list[str]:
        """Return their names. Browsers send the oldest first (RFC 6265, section 5.4)."""
        header = "; ".join(request.headers.getlist("cookie"))
        return re.findall(f"(?:^|; ?){self._prefix}({SEED}-[0-9a-f]{{16}})=", header)

    def seed_digest_of_link(self, request: Request) -> str:
        """Return what a form needs to use the seed of this link, or "" if the browser has none."""
        seed = self.cookie(request, seed_cookie(request, ""))
        return seed and _digest(seed, SEED)

    def new_secret(self, request: Request, form: Form, *subject: str) -> bytes:
        """Return 32 bytes for this path and subject. Raises Invalid if the form's seed is gone."""
        seed = self.cookie(request, seed_cookie(request, form["seed_digest"]))
        if not seed or form["seed_digest"] != _digest(seed, SEED):
            raise words.Invalid("", words.SEED_GONE)
        purpose = json.dumps([request["path"], *subject])
        return bytes.fromhex(_digest(seed, purpose))


def seed_cookie(request: Request, seed_digest: str) -> str:
    """Return the name of the cookie with a form's seed.

    That of a one-time link is named after the link, so that opening the link again finds it.
    """
    subject = request.path_params.get("secret", seed_digest)
    return f"{SEED}-{_digest(subject, 'cookie')[:16]}"


def _digest(secret: str, purpose: str) -> str:
    return hmac.digest(secret.encode(), purpose.encode(), "sha256").hex()


@cache
def _compile_templates() -> jinja2.Environment:
    sources = {each.name: each.read_text("utf-8") for each in (_HERE / "templates").iterdir()}
    templates = jinja2.Environment(
        loader=jinja2.DictLoader(sources),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_shown,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    for name in sources:
        templates.get_template(name)
    return templates


def _shown(value: object) -> object:
    """Keep direction marks in someone's name from rearranging the text around it."""
    return without_controls(value) if type(value) is str else value
