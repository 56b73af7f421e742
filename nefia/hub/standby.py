"""Does on a standby those parts of a hub's start that need no link, to shorten the takeover.

The standby works out which peers it would admit and what nftables would get, keeps its table of
what is forwarded up to date, and has the kernel load the modules that a start needs. The leader
tells it which devices to call first.
"""

from collections.abc import Sequence
from contextlib import suppress

import trio
from attrs import frozen

from nefia.base.clock import NodeClock, next_tick, sleep
from nefia.hub.gateway.nat import listening_ports
from nefia.hub.hubs import tunnels_of
from nefia.hub.link.device import Device
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.service import COMMAND_TIMEOUT_SECONDS, Tunnel
from nefia.net.call import Call
from nefia.node.node import Node

PREPARE_SECONDS = 3.0
"""How often a standby looks at its tunnels' files, and the longest that it rests."""
LOOK_SECONDS = 0.1
"""The pause between reads of the replicated state, which may change a thousand times a second."""
REST_FACTOR = 4
"""A standby rests this many times as long as it has prepared, so that changes cost it little."""
SEND_SECONDS = 1.0


@frozen
class WorkingKeys:
    service: str
    public_keys: tuple[str, ...]


WORKING_KEYS = Call(81, WorkingKeys, bool, max_bytes=8192, witness_may_ask=False)


def send_working_keys(node: Node, service: str, keys: Sequence[str]) -> None:
    """Send them to each standby that is connected. The next list makes up for one that is lost."""
    for member in node.configuration.ids - {node.node_id}:
        report = node.member_health.report_of(member)
        if report and report.may_lead and node.calls.knows(member, WORKING_KEYS):
            message = WorkingKeys(service, tuple(keys))
            node.calls.start(member, WORKING_KEYS, message, SEND_SECONDS, lambda _answer: None)


def take_working_keys(node: Node, clock: NodeClock, _sender: str, message: WorkingKeys) -> bool:
    """Return whether this node has a use for them."""
    tunnel = tunnels_of(node).get(message.service)
    if tunnel is None or tunnel.is_up:
        return False
    tunnel.working.take(message.public_keys, clock.now())
    return True


async def stay_prepared(node: Node, clock: NodeClock) -> None:
    """Prepare the node's tunnels while it does not lead, until cancelled.

    It follows each change of the state. A restarted node gets its tunnels and its peers only after
    a moment, and a former leader may have to take over again at once.
    """

    def inputs() -> dict[Tunnel, PeerRegistry]:
        tunnels = () if node.leads else tunnels_of(node).values()
        return {each: each.store.registry() for each in tunnels}

    has_asked_kernel = False
    while True:
        prepared = inputs()
        began = clock.now()
        for tunnel in prepared:
            await tunnel.prepare()
        rest = min(REST_FACTOR * (clock.now() - began), PREPARE_SECONDS)
        if prepared and not has_asked_kernel:
            has_asked_kernel = True
            await _load_modules([*prepared], clock)
        await sleep(clock, rest)
        with clock.deadline_scope(next_tick(clock, PREPARE_SECONDS)):
            while prepared == inputs():
                await node.replica.applier.applied.wait()
                await sleep(clock, LOOK_SECONDS)


async def _load_modules(tunnels: Sequence[Tunnel], clock: NodeClock) -> None:
    with clock.deadline_scope(clock.now() + COMMAND_TIMEOUT_SECONDS):
        await load_module(tunnels[0].config.interface)
        if any(each.config.gateway for each in tunnels):
            # The first question loads the modules of sock_diag.
            await trio.to_thread.run_sync(listening_ports, abandon_on_cancel=True)


async def load_module(interface: str) -> None:
    """The kernel loads WireGuard's module when wg asks about a link, even about a missing one."""
    with suppress(OSError):
        await Device(interface, keepalive=0).read_peers()
