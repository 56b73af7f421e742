"""Reactors for a cluster on loopback."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import trio

from nefia.base.clock import TrioNodeClock
from nefia.services.reactor.sender import Sender
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.processes import free_ports
from tests.waiting import LIMIT_SECONDS

EVENTS_PER_SECOND = 100_000
TOKEN = "0123456789abcdef0123456789abcdef"
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Authorization: Bearer " + TOKEN.encode() + b"\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def write_token(path: Path) -> str:
    """Write a token file with `TOKEN`, and return its path."""
    path.touch(0o600)
    path.write_text(TOKEN)
    return str(path)


def with_reactors(cluster: Cluster, **fields: Any) -> list[str]:
    """Configure a Reactor on each node before it starts, and return their URLs."""
    ports = free_ports(len(cluster.daemons))
    urls = {d.node_id: f"ws://127.0.0.1:{p}" for d, p in zip(cluster.daemons, ports, strict=True)}
    rule = {
        "name": "all",
        "match": {"type": "[!n]*"},  # Match the beacons' events, but not "nefia.*".
        "do": [{"action": "enqueue", "queue": "events"}],
    }
    token_file = write_token(cluster.daemons[0].config.with_name("reactor-token"))
    for daemon, url in zip(cluster.daemons, urls.values(), strict=True):
        reactor = {
            "name": "reactor",
            "kind": "reactor",
            "listen": url.removeprefix("ws://"),
            "token_file": token_file,
            "urls": urls,
            "events_per_second": EVENTS_PER_SECOND,
            "rules": [rule],
        }
        daemon.configure(services=[reactor | fields])
    return list(urls.values())


def running_reactor(leader: Daemon) -> dict[str, Any] | None:
    [reactor] = leader.status()["services"]
    return reactor if reactor["state"] == "running" else None


def send_event(urls: Sequence[str], **event: str) -> None:
    """Return once a Reactor has acknowledged it."""
    sender = Sender(urls, TrioNodeClock(), token=TOKEN)
    trio.run(sender.send, json.dumps(event).encode(), LIMIT_SECONDS)
