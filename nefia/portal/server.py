"""Starts the portal, and serves its application.

The process opens its port, reads its secrets and imports all that it will need while it may be
root. It drops its privileges before it accepts a connection.

While it serves, it regularly sends the daemon a *pulse*, which shows that it does not hang.
"""

import errno
import gc
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio
from starlette.types import ASGIApp, Receive, Scope, Send

from nefia.admin.socket_file import remove_stale
from nefia.base.errors import AddressUnavailable, NefiaError, NoDaemon
from nefia.base.http_server import STALLED_SECONDS, HttpServer
from nefia.base.log_exceptions import name_exception
from nefia.base.privileges import drop_privileges
from nefia.base.streams import LISTEN_BACKLOG_CONNECTIONS
from nefia.base.text import format_address, ip_of, parse_address, without_controls
from nefia.config.parsing import portal_files
from nefia.config.parsing.reactor_files import server_context
from nefia.config.schema.portal import (
    OVERLOADED_PULSE,
    PULSE,
    PULSE_SECONDS,
    AcmeConfig,
    Launch,
    OpenIdConfig,
    PortalConfig,
)
from nefia.portal.app import create_app
from nefia.portal.daemon import Daemon, over_socket
from nefia.portal.process import hold_socket
from nefia.portal.settings import OpenIdSettings, Settings
from nefia.tls.https import client_context
lazy from nefia.portal.certificate import CertificateKeeper

MAX_CONNECTIONS = 128
MAX_CONNECTIONS_FOR_CLIENT = 32
IDLE_SECONDS = 15.0
OVERLOADED_SECONDS = 60.0
"""How long status warns after the server has dropped a request."""
IP_FREEBIND = 15  # linux/in.h. It applies to IPv6 too.

LATE_IMPORTS = ("encodings.idna", "jinja2.debug")
"""What the libraries import only when they need it. The account may be unable to read nefia's
installation, which pipx and uv put below /root."""

_log = structlog.get_logger("nefia.portal")


def main(argument: str) -> int:
    """Serve until a signal ends the process. If it cannot start, print why and return 1."""
    structlog.configure(processors=[_as_line], logger_factory=structlog.WriteLoggerFactory())
    launch = msgspec.json.decode(argument, type=Launch, dec_hook=lambda kind, text: kind(text))
    config = launch.config
    try:
        account = portal_files.find_account(config)
        tls = server_context(config)
        openid = _openid_settings(config.openid, config.recheck) if config.openid else None
        try:
            daemon = hold_socket(launch.socket, account)
        except OSError as error:
            raise NoDaemon(f"{launch.socket} cannot be opened: {error.strerror}") from None
        sockets = _listen(config)
        pulses = _connect(launch.pulses)
        keeper = None
        plain = []
        if config.acme:
            keeper = _keeper(config, config.acme, daemon)
            tls = keeper.tls
            plain = _listen(config, config.acme.port)
    except NefiaError as error:
        print(error.message, file=sys.stderr)  # noqa: T201
        return 1
    server = make_server(create_app(Settings(url=config.url, socket=daemon, openid=openid)), tls)
    tasks = [_rechecks(openid, daemon)] if openid else []
    for module in LATE_IMPORTS:
        import_module(module)
    drop_privileges(account)
    gc.freeze()  # With fewer old objects, Python frees closed connections much sooner.
    trio.run(_serve, server, sockets, pulses, keeper, plain, *tasks)
    return 0


def make_server(app: ASGIApp, tls: ssl.SSLContext | None) -> HttpServer:
    """Without TLS there is a proxy, whose connections are those of all clients."""
    return HttpServer(
        partial(_run_app, app, is_proxied=tls is None),
        max_connections=MAX_CONNECTIONS,
        max_for_client=MAX_CONNECTIONS_FOR_CLIENT if tls else None,
        idle_seconds=IDLE_SECONDS,
        tls=tls,
        allows_http2=False,  # One connection would carry a hundred requests at once.
    )


def _keeper(config: PortalConfig, acme: AcmeConfig, daemon: Path) -> CertificateKeeper:
    portal_files.require_acme()
    from nefia.portal.acme_client import AcmeClient
    from nefia.portal.certificate import CertificateKeeper

    trust = client_context(portal_files.read_ca(acme.ca_file) if acme.ca_file else None)
    connect = partial(AcmeClient, acme, trust, config.host)
    return CertificateKeeper(config, Daemon(over_socket(daemon)), connect)


def _listeners(sockets: list[socket.socket]) -> list[trio.SocketListener]:
    return [trio.SocketListener(trio.socket.from_stdlib_socket(each)) for each in sockets]


async def _serve(
    server: HttpServer,
    sockets: list[socket.socket],
    pulses: socket.socket,
    keeper: CertificateKeeper | None,
    plain: list[socket.socket],
    *tasks: Callable[[], Awaitable[None]],
) -> None:
    async with trio.open_nursery() as nursery:
        if keeper:
            await nursery.start(keeper.run)
            nursery.start_soon(make_server(keeper.answer_http, None).run, _listeners(plain))
        nursery.start_soon(server.run, _listeners(sockets))
        for task in tasks:
            nursery.start_soon(task)
        while True:
            is_overloaded = trio.current_time() < server.overloaded_at + OVERLOADED_SECONDS
            with suppress(OSError):  # The daemon decides what follows from a missing pulse.
                pulses.send(OVERLOADED_PULSE if is_overloaded else PULSE, socket.MSG_DONTWAIT)
            await trio.sleep(PULSE_SECONDS)


def _connect(name: str) -> socket.socket:
    """Open the socket for pulses. Raises NoDaemon.

    The daemon accepts only its own user, so call this before the privileges are dropped.
    """
    pulses = socket.socket(socket.AF_UNIX)
    try:
        pulses.connect(f"\0{name}")
    except OSError as error:
        raise NoDaemon(f"the daemon does not wait for this portal: {error.strerror}") from None
    return pulses


def _rechecks(settings: OpenIdSettings, daemon: Path) -> Callable[[], Awaitable[None]]:
    """Return the task that asks the provider again about each person.

    The task has its own clients, so that a flood of visitors does not crowd it out.
    """
    from nefia.portal import rechecks
    from nefia.portal.openid import Provider

    provider = Provider(settings, redirect_uri="")
    asked = Daemon(over_socket(daemon))
    return partial(rechecks.run, asked, settings, provider.refresh, provider.is_down)


def _openid_settings(config: OpenIdConfig, recheck: float | None) -> OpenIdSettings:
    portal_files.require_extra()
    secret_file = config.client_secret_file
    ca_file = config.ca_file
    return OpenIdSettings(
        issuer=config.issuer,
        client_id=config.client_id,
        client_secret=portal_files.read_client_secret(secret_file) if secret_file else None,
        ca=portal_files.read_ca(ca_file) if ca_file else None,
        scopes=tuple(dict.fromkeys(("openid", "profile", "email", *config.scopes))),
        claim=config.claim,
        admins_claim=config.admins_claim,
        recheck=recheck,
    )


def _listen(config: PortalConfig, other_port: int = 0) -> list[socket.socket]:
    """Bind even to an address that is not there yet. Raises NefiaError."""
    if config.socket_path:
        return [_listen_for_proxy(config.socket_path)]
    host, port = parse_address(config.listen) if config.listen else (None, config.port)
    port = other_port or port
    sockets = []
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, kind, _, _, address in dict.fromkeys(found):
            try:
                listener = socket.socket(family, kind)
            except OSError:
                if family == socket.AF_INET6 and len(found) > 1:
                    continue  # This kernel has no IPv6.
                raise
            sockets.append(listener)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
            milliseconds = round(STALLED_SECONDS * 1000)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listener.bind(address)
            listener.listen(LISTEN_BACKLOG_CONNECTIONS)
    except OSError as error:
        where = format_address(host, port) if host else f"port {port}"
        raise AddressUnavailable(f"cannot listen on {where}: {error.strerror}") from None
    return sockets


def _listen_for_proxy(path: Path) -> socket.socket:
    """Any user may connect, as to a port. The file outlasts the process, which cannot delete it."""
    portal_files.require_safe_socket(path)
    try:
        remove_stale(path)
        listener = socket.create_server(
            str(path), family=socket.AF_UNIX, backlog=LISTEN_BACKLOG_CONNECTIONS
        )
        path.chmod(0o666)
    except OSError as error:
        message = f"cannot listen on {path}: {error.strerror}"
        if error.errno == errno.EROFS:
            message += "; choose a path below /run, where nefia-guard.service may write"
        raise AddressUnavailable(message) from None
    return listener


async def _run_app(
    app: ASGIApp, scope: Scope, receive: Receive, send: Send, *, is_proxied: bool
) -> None:
    """Tell the application the true client, and keep its exceptions from hypercorn's log."""
    if scope["type"] != "http":
        await receive()
        return await send({"type": "websocket.close"})
    if is_proxied:
        # The proxy appends the address that it has seen. The client has chosen all earlier ones.
        hops = b",".join(value for name, value in scope["headers"] if name == b"x-forwarded-for")
        if ip := ip_of(hops.rpartition(b",")[2].strip().decode("latin-1")):
            scope["client"] = (str(ip), 0)
    try:
        await app(scope, receive, send)
    except Exception:
        _log.exception("http_connection_failed")


def _as_line(_logger: object, _method: str, event: MutableMapping[str, Any]) -> str:
    """Format an event for the guard's log. An exception's text may quote a path or a cookie."""
    name_exception(None, "", event)
    fields = (f"{name}: {value}" for name, value in event.items() if name != "event")
    return without_controls("; ".join((event["event"], *fields)))
