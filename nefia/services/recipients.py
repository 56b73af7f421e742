"""Whom the guard tells that a tenure is over: the other members, by UDP at their Raft addresses.

The guard itself resolves no names, and may be alone when it matters; so it is told early.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.system import send_datagrams
from nefia.base.text import parse_address
from nefia.node.node import Node
from nefia.node.proofs import GREETING_SECONDS
from nefia.raft.configuration import Configuration
from nefia.services.interface import Guard

LOOK_SECONDS = 0.5
"""How soon a new member is one of them."""

_log = structlog.get_logger("nefia.services")


async def keep_recipients(node: Node, guard: Guard, clock: NodeClock) -> None:
    """For ever. While this node leads, they are greeted too, so that they know of a closed port."""
    seen: Configuration | None = None
    greeted_at = clock.now()
    raft = node.replica.raft
    while True:
        now, configuration = clock.now(), raft.log.configuration
        if configuration is not seen or now >= greeted_at + GREETING_SECONDS:
            seen, greeted_at = configuration, now
            others = [each.address for each in configuration.members if each.id != raft.node_id]
            addresses = await _resolved(others)
            guard.take_recipients(addresses)
            pledge = node.replica.applier.machine.succession.pledge
            if raft.leader is not None and pledge:
                send_datagrams(pledge.encode(), addresses)
        await sleep(clock, LOOK_SECONDS)


async def _resolved(addresses: Iterable[str]) -> list[tuple[str, int]]:
    """The first IP address of each; without those that cannot be resolved now."""
    found: list[tuple[str, int]] = []
    for address in addresses:
        host, port = parse_address(address)
        try:
            [first, *_] = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        except OSError as error:
            _log.info("recipient_not_found", address=address, reason=str(error))
        else:
            found.append((str(first[4][0]), port))
    return found
