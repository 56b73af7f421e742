"""Does on a standby those parts of a hub's start that need no link, to shorten the takeover.

The standby works out which peers it would admit, and has the kernel load the modules that a start
needs.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from nefia.base.clock import NodeClock, tick
from nefia.hub.gateway.nat import listening_ports
from nefia.hub.hubs import tunnels_of
from nefia.hub.link.device import Device
from nefia.hub.service import COMMAND_TIMEOUT_SECONDS
from nefia.node.node import Node

PREPARE_SECONDS = 3.0
"""A takeover that follows a change of the peers sooner than this has to work them out itself."""


async def stay_prepared(node: Node, clock: NodeClock) -> None:
    """Prepare the node's tunnels while it does not lead, until cancelled."""
    has_asked_kernel = False
    while True:
        tunnels = {} if node.leads else tunnels_of(node)
        for tunnel in tunnels.values():
            await tunnel.prepare()
            if not has_asked_kernel:
                has_asked_kernel = True
                with clock.deadline_scope(clock.now() + COMMAND_TIMEOUT_SECONDS):
                    await load_module(tunnel.config.interface)
                    if tunnel.config.gateway:  # The first question loads the modules of sock_diag.
                        await trio.to_thread.run_sync(listening_ports, abandon_on_cancel=True)
        await tick(clock, PREPARE_SECONDS)


async def load_module(interface: str) -> None:
    """The kernel loads WireGuard's module when wg asks about a link, even about a missing one."""
    with suppress(OSError):
        await Device(interface, keepalive=0).read_peers()
