"""The built-in health checks: a TCP connection, and an HTTP request.

Each returns its error, or "" on success. The caller has to set a time limit.
"""

import os
import re
import ssl
from functools import cache
from urllib.parse import urlsplit

import trio

from nefia.base.streams import TcpNetwork
from nefia.base.text import format_address

MAX_HEAD_BYTES = 16 * 1024
"""How much of an answer is read in search of its status."""
HEALTHY = range(200, 400)

_TCP_TIMEOUT_SECONDS = 600.0
"""This equals the longest `check_timeout`, so that the caller's limit applies first."""
_STATUS = re.compile(rb"HTTP/1\.\d (\d{3})[ \r\n]")
_END_OF_HEAD = re.compile(rb"\r?\n\r?\n")


async def check_tcp(address: str) -> str:
    try:
        await trio.aclose_forcefully(await TcpNetwork(_TCP_TIMEOUT_SECONDS).dial(address))
    except OSError as error:
        return f"{address}: {_reason(error)}"
    return ""


async def check_http(url: str) -> str:
    """Request the URL without a proxy or redirects, since the check is about this one server."""
    try:
        status = await _status_of(url)
    except (OSError, trio.BrokenResourceError) as error:
        return f"{shown_url(url)}: {_reason(error)}"
    if status is None:
        return f"{shown_url(url)} does not answer in HTTP"
    return "" if status in HEALTHY else f"{shown_url(url)} answers with the status {status}"


def shown_url(url: str) -> str:
    """Return the URL without its query, which may hold a token."""
    return url.partition("?")[0]


async def _status_of(url: str) -> int | None:
    parts = urlsplit(url)
    host, is_tls = parts.hostname or "", parts.scheme == "https"
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    head = f"GET {target} HTTP/1.1\r\nHost: {parts.netloc}\r\nUser-Agent: nefia\r\n"
    address = format_address(host, parts.port or (443 if is_tls else 80))
    stream = await TcpNetwork(_TCP_TIMEOUT_SECONDS).dial(address)
    try:
        if is_tls:
            stream = trio.SSLStream(stream, _context(), server_hostname=host, https_compatible=True)
        await stream.send_all(f"{head}Accept: */*\r\nConnection: close\r\n\r\n".encode())
        answer = b""
        while len(answer) < MAX_HEAD_BYTES and (chunk := await stream.receive_some(4096)):
            answer += chunk
            if status := _final_status(answer):
                return status
        return None
    finally:
        await trio.aclose_forcefully(stream)


def _final_status(answer: bytes) -> int | None:
    """Return the first status after any interim responses (RFC 9110, section 15.2), or None."""
    for head in _END_OF_HEAD.split(answer):
        found = _STATUS.match(head + b"\n")
        if found is None:
            break
        if int(found[1]) >= HEALTHY.start:
            return int(found[1])
    return None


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
