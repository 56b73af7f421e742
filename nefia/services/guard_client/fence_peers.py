"""Tells the guard where to send its proof that the services are gone (`node.fence_proofs`).

The proof goes to the other members' Raft ports. The guard resolves no names, and the daemon is dead
when the proof is sent, so the daemon gives it the IP addresses in advance.
"""

from collections.abc import Iterable

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.system import send_datagrams
from nefia.base.text import parse_address
from nefia.net.resolver import Resolver, hosts_of
from nefia.node.fence_proofs import GREETING_SECONDS
from nefia.node.node import Node
from nefia.raft.effects import ConfigurationChanged, Notice
from nefia.services.interface import Guard

_log = structlog.get_logger("nefia.services")


async def update_fence_peers(node: Node, guard: Guard, clock: NodeClock) -> None:
    """Keep the guard's addresses up to date, until cancelled.

    A leader also sends a greeting there, so that a member can notice a closed UDP port.
    """
    pause = trio.CancelScope()

    def on_notice(notice: Notice) -> None:
        if isinstance(notice, ConfigurationChanged):
            pause.cancel()

    node.replica.notice_observers.append(on_notice)
    while True:
        pause = trio.CancelScope()
        others = [each.address for each in node.configuration.members if each.id != node.node_id]
        hosts = hosts_of(others)
        addresses = _recipients(others, node.resolver)
        guard.set_fence_peers(addresses)
        commitment = node.machine.service_lease.commitment
        if node.leads and commitment:
            send_datagrams(commitment.encode(), addresses)
        with pause, node.resolver.cancel_on_change(pause, hosts):
            await sleep(clock, GREETING_SECONDS)


def _recipients(addresses: Iterable[str], resolver: Resolver) -> list[tuple[str, int]]:
    """Return all known IP addresses, as a member may listen at only one.

    Only cached answers are used, so a silent name server holds up nothing here.
    """
    found: list[tuple[str, int]] = []
    for address in addresses:
        try:
            host, port = parse_address(address)
        except ValueError as error:  # A faulty leader can commit any address.
            _log.info("recipient_not_found", address=address, reason=str(error))
        else:
            found += [(ip.partition("%")[0], port) for ip in resolver.known(host)]
    return found
