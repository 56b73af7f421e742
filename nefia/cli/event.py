"""`nefia event`: send events to the Reactor."""

import json
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any
lazy from functools import partial
lazy from ssl import SSLContext

import click
lazy import trio

from nefia.api.cluster import GetMembers
from nefia.api.values import Json
from nefia.base.errors import (
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    Permission,
    TLSFailed,
    TooLarge,
)
from nefia.base.text import format_address, parse_address
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import json_value, timeout_option
from nefia.cli.output import note, show
from nefia.client.admin_client import new_request_id
from nefia.config.schema.reactor import SEVERITIES, ReactorConfig, websocket_url
lazy from nefia.base.clock import BootClock, TrioNodeClock
lazy from nefia.config.parsing.reactor_files import matches_host, read_tokens
lazy from nefia.services.reactor.sender import Sender
lazy from nefia.tls.https import client_context

DEFAULT_TIMEOUT_SECONDS = 15.0


@click.group(cls=Group)
def event() -> None:
    """Send events to the Reactor."""


@event.command()
@click.option("--type", "kind", required=True, help="The event's type, such as disk.usage.")
@click.option("--host", help="The host that it concerns. By default, this host.")
@click.option(
    "--severity", type=click.Choice(SEVERITIES), help="The event's severity. By default, info."
)
@click.option(
    "--data",
    callback=json_value,
    metavar="JSON",
    help="The event's data: a JSON object, or - for stdin.",
)
@click.option(
    "--id",
    "event_id",
    metavar="ID",
    help="The event's id. By default, random. Reuse it to retry safely.",
)
@click.option(
    "--url", "urls", multiple=True, metavar="URL", help="A Reactor's URL. Repeat it for each node."
)
@click.option(
    "--token-file", type=click.Path(path_type=Path), help="A file with a token for the host."
)
@click.option(
    "--ca-file", type=click.Path(path_type=Path), help="The CA certificates to trust for wss://."
)
@timeout_option
@pass_setup
def send(
    setup: Setup,
    /,
    kind: str,
    host: str | None,
    severity: str | None,
    data: Json | None,
    event_id: str | None,
    urls: Sequence[str],
    token_file: Path | None,
    ca_file: Path | None,
) -> None:
    """Send an event, and print its id once it is acknowledged.

    Without --url, the Reactors of the cluster's members are tried, as configured in nefia.yaml.
    """
    event_id = event_id or new_request_id()
    message: dict[str, Any] = {"id": event_id, "type": kind, "host": host or socket.gethostname()}
    if severity is not None:
        message["severity"] = severity
    if data is not None:
        message["data"] = json.loads(data.text)
    if not urls:
        reactor = _reactor_of(setup)
        urls = _urls_of(setup, reactor)
        token_file = token_file or reactor.token_file
    seconds = DEFAULT_TIMEOUT_SECONDS if setup.timeout is None else setup.timeout
    try:
        token = "" if token_file is None else _token_for(message["host"], token_file)
        _send(json.dumps(message).encode(), urls, token, ca_file, seconds)
    except InvalidArgument, Permission, TooLarge:
        raise  # Sending the same event again would not help.
    except NefiaError, KeyboardInterrupt:
        note(f"To send the same event again, add --id {event_id}.")
        raise
    show({"id": event_id}, event_id)


def _send(
    message: bytes,
    urls: Sequence[str],
    token: str,
    ca_file: Path | None,
    timeout: float,
) -> None:
    sender = Sender(
        urls,
        TrioNodeClock(),
        token=token,
        context=_context(urls, ca_file),
    )
    trio.run(partial(sender.send, message, timeout), clock=BootClock())


def _reactor_of(setup: Setup) -> ReactorConfig:
    reactors = [each for each in setup.load().services if isinstance(each, ReactorConfig)]
    if not reactors:
        raise InvalidConfiguration(
            "nefia.yaml has no service of the kind reactor", hint="name its URLs with --url"
        )
    if not reactors[0].listen:
        raise InvalidConfiguration(
            f"the Reactor {reactors[0].name} does not listen for events",
            hint="set its `listen` in nefia.yaml",
        )
    return reactors[0]


def _urls_of(setup: Setup, reactor: ReactorConfig) -> list[str]:
    """Return all members' URLs, the leader's first. Without a cluster, return this node's."""
    if not setup.load().cluster.enabled:
        host, port = parse_address(reactor.listen)
        here = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        return [reactor.url_of("", format_address(here, port))]
    members = sorted(setup.call(GetMembers()).members, key=lambda each: each.state != "Leader")
    return [reactor.url_of(each.id, each.address) for each in members]


def _token_for(host: str, path: Path) -> str:
    """Return the first token in the file that is valid for `host`."""
    try:
        tokens = read_tokens(path, is_sender=True)
    except InvalidConfiguration as error:
        raise Permission(error.message) from None
    for token, hosts in tokens.items():
        if matches_host(host, hosts):
            return token.decode()
    raise Permission(f"{path} has no token for {host}", hint="name another --host or --token-file")


def _context(urls: Sequence[str], ca_file: Path | None) -> SSLContext | None:
    for url in urls:
        try:
            websocket_url(url)
        except ValueError as error:
            raise InvalidArgument(f"--url: {error}") from None
    if not any(url.startswith("wss:") for url in urls):
        return None
    try:
        return client_context(ca_file.read_bytes() if ca_file else None)
    except OSError as error:
        reason = error.strerror or str(error)
        raise TLSFailed(f"the certificates in {ca_file} cannot be used: {reason}") from None
