"""Loss and delay between the nodes, inside their switch.

A sender gets no error, and clients still reach every node. Each fault is an element of an nftables
set with a timeout, so the kernel ends it on time even if this process is starved or killed.

Not every kernel has netem. So the switch diverts the frames that are to be late, and this process
passes them on when they are due.
"""

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from tests.lab.hosts import socket_on
from tests.lab.machines.base import Machine
from tests.lab.site import Site
from tests.opened import Opened

LOSS_PERCENT = 5
ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR = 3, 263, 15
MAX_FRAME_BYTES = 1 << 17
MAX_FAR_SECONDS = 600
IDLE_SECONDS = 0.01

RULES = """
table bridge faults {{
    set lossy {{ type ifname; flags timeout; }}
    set slow {{ type ifname; flags timeout; }}
    set far {{ type ifname; flags timeout; }}
    chain forward {{
        type filter hook forward priority 0;
        iifname != {{ {ports} }} accept
        oifname != {{ {ports} }} accept
        iifname @lossy numgen random mod 100 < {loss} drop
        iifname @slow meta mark set 1
        iifname @far meta mark set 1
        oifname @far meta mark set 1
    }}
}}
"""
DIVERSION = """
table netdev faults {{
    chain {port} {{
        type filter hook egress device {port} priority 0;
        meta mark 1 fwd to {port}-in
    }}
}}
"""


class Links(Opened):
    """The links between the machines of a site."""

    def __init__(self, site: Site) -> None:
        self._switch = site.switch
        self._ports = [machine.cables[0].port for machine in site.machines]

    def open(self, stack: ExitStack) -> None:
        # Otherwise the diversions would have traffic of their own.
        self._switch.run("sysctl", "-qw", "net.ipv6.conf.default.disable_ipv6=1")
        self._switch.run("nft", RULES.format(ports=", ".join(self._ports), loss=LOSS_PERCENT))
        self._diverted = {stack.enter_context(self._divert(port)): port for port in self._ports}

    def _divert(self, port: str) -> socket.socket:
        """Return a socket that receives the late frames for `port`."""
        entry, end = f"{port}-in", f"{port}-out"
        self._switch.run("ip", "link", "add", entry, "up", "type", "veth", "peer", "name", end)
        self._switch.run("ip", "link", "set", end, "up")
        self._switch.run("nft", DIVERSION.format(port=port))
        frames = socket_on(self._switch, socket.AF_PACKET, socket.SOCK_RAW)
        # veth leaves checksums and segmentation undone, and this header says so to the receiver.
        frames.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        frames.bind((end, ETH_P_ALL))
        return frames

    def degrade(self, seconds: float, round_trip: float = 0.0) -> None:
        """Lose `LOSS_PERCENT` of the frames each way, and delay the others. Return afterwards."""
        self._begin(["lossy", "slow"] if round_trip else ["lossy"], self._ports, seconds)
        end = time.monotonic() + seconds + round_trip
        self._relay(lambda: time.monotonic() >= end, round_trip / 2)

    @contextmanager
    def far_away(self, node: Machine, round_trip: float) -> Iterator[None]:
        """Delay the frames between `node` and any other node for the block, and lose none."""
        is_over = threading.Event()
        relay = threading.Thread(target=self._relay, args=(is_over.is_set, round_trip / 2))
        relay.start()
        try:
            self._begin(["far"], [node.cables[0].port], MAX_FAR_SECONDS)
            yield
        finally:
            try:
                self._switch.run("nft", "flush set bridge faults far")
            finally:
                is_over.set()
                relay.join()

    def _begin(self, faults: Iterable[str], ports: Iterable[str], seconds: float) -> None:
        elements = ", ".join(f"{port} timeout {round(seconds * 1000)}ms" for port in ports)
        commands = (f"add element bridge faults {fault} {{ {elements} }}" for fault in faults)
        self._switch.run("nft", "\n".join(commands))

    def _relay(self, is_over: Callable[[], bool], delay: float) -> None:
        waiting: deque[tuple[float, socket.socket, bytes]] = deque()
        while waiting or not is_over():
            pause = max(0.0, waiting[0][0] - time.monotonic()) if waiting else IDLE_SECONDS
            for frames in select.select(self._diverted, [], [], pause)[0]:
                waiting.append((time.monotonic() + delay, frames, frames.recv(MAX_FRAME_BYTES)))
            while waiting and waiting[0][0] <= time.monotonic():
                _, frames, frame = waiting.popleft()
                frames.sendto(frame, (self._diverted[frames], 0))
