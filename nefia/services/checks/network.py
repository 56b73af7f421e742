"""The built-in health checks: a TCP connection, and an HTTP request.

The caller has to set a time limit.
"""

import os
import re
import ssl
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

import trio

from nefia.base.streams import TcpNetwork
from nefia.base.text import format_address, printable

MAX_HEAD_BYTES = 16 * 1024
"""How much of an answer is read in search of its status."""
HEALTHY = range(200, 400)
REDIRECTS = range(300, 400)
MAX_SHOWN_CHARACTERS = 200

_TCP_TIMEOUT_SECONDS = 600.0
"""This equals the longest `check_timeout`, so that the caller's limit applies first."""
_STATUS = re.compile(rb"HTTP/1\.\d (\d{3})[ \r\n]")
_LOCATION = re.compile(rb"(?im)^Location:[ \t]*(\S+)")
_END_OF_HEAD = re.compile(rb"\r?\n\r?\n")


class HttpAnswer(NamedTuple):
    error: str = ""
    """Why the check has failed, or ""."""
    redirect: str = ""
    """The target of a redirect that changes only the scheme or the host, or "".

    A framework sends that before it runs any of the application, as Django does for HTTPS.
    """


def redirected(location: str) -> str:
    """Return the error of a check that has passed only by an `HttpAnswer.redirect`."""
    return (
        f"its check_http is only redirected to {location}, so it does not reach the application. "
        "Send the headers of your proxy with it, as in check_headers: {Host: "
        f"{urlsplit(location).netloc}, X-Forwarded-Proto: {urlsplit(location).scheme}}}, or check "
        "a URL that is not redirected"
    )


async def check_tcp(address: str) -> str:
    """Return the error, or ""."""
    try:
        await trio.aclose_forcefully(await TcpNetwork(_TCP_TIMEOUT_SECONDS).dial(address))
    except OSError as error:
        return f"{address}: {_reason(error)}"
    return ""


async def check_http(url: str, headers: Iterable[tuple[str, str]] = ()) -> HttpAnswer:
    """Request the URL without a proxy or redirects, since the check is about this one server."""
    try:
        head = await _head_of_answer(url, headers)
    except (OSError, trio.BrokenResourceError) as error:
        return HttpAnswer(f"{shown_url(url)}: {_reason(error)}")
    if head is None:
        return HttpAnswer(f"{shown_url(url)} does not answer in HTTP")
    status = _status_in(head)
    if status not in HEALTHY:
        return HttpAnswer(f"{shown_url(url)} answers with the status {status}")
    return HttpAnswer(redirect=_redirect_to_same_path(url, head) if status in REDIRECTS else "")


def _redirect_to_same_path(url: str, head: bytes) -> str:
    found = _LOCATION.search(head)
    with suppress(ValueError):
        asked = urlsplit(url)
        target = urlsplit(urljoin(url, found[1].decode())) if found else asked
        is_same_path = (target.path or "/", target.query) == (asked.path or "/", asked.query)
        if is_same_path and target[:2] != asked[:2]:
            return printable(shown_url(target.geturl()), MAX_SHOWN_CHARACTERS)
    return ""


def shown_url(url: str) -> str:
    """Return the URL without its query, which may hold a token."""
    return url.partition("?")[0]


async def _head_of_answer(url: str, headers: Iterable[tuple[str, str]]) -> bytes | None:
    """Return the status line and the headers. Of a redirect all have arrived, up to the limit."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    is_tls = parts.scheme == "https"
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    usual = {"Host": parts.netloc, "User-Agent": "nefia", "Accept": "*/*", "Connection": "close"}
    fields = usual | {name.title(): value for name, value in headers}
    lines = [f"GET {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    address = format_address(host, parts.port or (443 if is_tls else 80))
    stream = await TcpNetwork(_TCP_TIMEOUT_SECONDS).dial(address)
    try:
        if is_tls:
            stream = trio.SSLStream(stream, _context(), server_hostname=host, https_compatible=True)
        await stream.send_all("\r\n".join([*lines, "", ""]).encode())
        answer = b""
        head = None
        while len(answer) < MAX_HEAD_BYTES and (chunk := await stream.receive_some(4096)):
            answer += chunk
            head = _final_head(answer)
            if head and (_status_in(head) not in REDIRECTS or not answer.endswith(head)):
                break
        return head
    finally:
        await trio.aclose_forcefully(stream)


def _final_head(answer: bytes) -> bytes | None:
    """Return the first head after any interim responses (RFC 9110, section 15.2), or None."""
    for head in _END_OF_HEAD.split(answer):
        status = _status_in(head)
        if status is None:
            break
        if status >= HEALTHY.start:
            return head
    return None


def _status_in(head: bytes) -> int | None:
    found = _STATUS.match(head + b"\n")
    return int(found[1]) if found else None


@cache
def _context() -> ssl.SSLContext:
    """Accept any certificate: a check usually goes to an address that no certificate names."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _reason(error: BaseException) -> str:
    cause = error.__cause__ if isinstance(error, trio.BrokenResourceError) else error
    if isinstance(cause, ConnectionError | TimeoutError) and cause.errno:
        return os.strerror(cause.errno).lower()
    return getattr(cause, "strerror", None) or str(cause or error)
