"""Pushes large entries and a snapshot over narrow links, and counts the services' interruptions.

    python -m tests.trials.narrow_link [--narrow one all] [--mbit 5] [--delay-ms 0]
                                       [--release COMMIT] [--upload]

It needs root. Three members have the default timeouts and a `command` service, which every lapse of
the lease stops. The third member, or each, is behind a modem with 0.5 s of buffer in each
direction. Their kernels use CUBIC, as most distributions do. The exit status is 1 if the service is
interrupted. With `--upload`, another program fills the leader's uplink instead, and the failover
must name the congested link.
"""

from __future__ import annotations

import argparse
import json
import re
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random

from nefia.base.errors import NefiaError
from tests.end_to_end.office import Node
from tests.lab.cluster import Cluster
from tests.lab.conversations import socket_on, tcp_pair
from tests.lab.hosts import Host, Switch
from tests.lab.links import Link
from tests.opened import Opened
from tests.waiting import at_leisure

BUFFER = "500ms"
TASKS_PER_PUSH, TASK_BYTES = 4, 225_000
PUSHES = 4
PATIENCE_SECONDS = 180
UPLOAD_SECONDS = 30


class Sites(Opened):
    """Member N is at 10.231.N.2. Its modem is a router, so its own kernel cannot see the queue."""

    def __init__(self, directory: Path, release: str | None, delay_seconds: float) -> None:
        self._delay_seconds = delay_seconds
        self._starts = directory / "starts"
        self.ips = [f"10.231.{number}.2" for number in (1, 2, 3)]
        self.nodes = [
            Node(directory, f"node-{number}", f"{ip}:9700", raft={"trailing_logs": 1})
            for number, ip in enumerate(self.ips, 1)
        ]
        run = ["sh", "-c", f"echo >> {self._starts}; exec sleep infinity"]
        for node in self.nodes:
            node.release = release
            node.configure([{"name": "app", "kind": "command", "run": run}])

    def open(self, stack: ExitStack) -> None:
        internet = stack.enter_context(Switch())
        self.modems = [stack.enter_context(Host()) for _ in self.nodes]
        for number, (node, modem) in enumerate(zip(self.nodes, self.modems, strict=True), 1):
            host = stack.enter_context(Host())
            self._connect(modem, number, internet, stack)
            lines = [
                "sysctl -qw net.ipv4.ip_forward=1",
                f"ip link add lan type veth peer name eth0 netns {host.pid}",
                f"ip address add 10.231.{number}.1/24 dev lan",
                "ip link set lan up",
                *(f"ip route add 10.231.{n}.0/24 via 10.231.0.{n}" for n in {1, 2, 3} - {number}),
            ]
            modem.run("sh", "-ec", "\n".join(lines))
            lines = [
                f"ip address add 10.231.{number}.2/24 dev eth0",
                "ip link set eth0 up",
                f"ip route add default via 10.231.{number}.1 congctl cubic",
            ]
            host.run("sh", "-ec", "\n".join(lines))
            node.install(host, stack)
            node.prefix += ("setsid",)  # As under systemd. Its niceness counts only then.
        self.cluster = stack.enter_context(Cluster(self.nodes)).form()
        self.cluster.lead_with(self.nodes[0])
        at_leisure(self.nodes[0].runs_services, "the service runs")

    def _connect(self, modem: Host, number: int, internet: Switch, stack: ExitStack) -> None:
        address, port = f"10.231.0.{number}/24", f"line{number}"
        if not self._delay_seconds:
            internet.plug_in(modem, address, "wan")
            return
        stack.enter_context(Link(self._delay_seconds).between((modem, "wan"), (internet, port)))
        internet.run("ip", "link", "set", port, "master", "switch", "up")
        modem.run("sh", "-ec", f"ip address add {address} dev wan; ip link set wan up")

    def narrow(self, modems: list[Host], mbit: float) -> None:
        queue = ("tbf", "rate", f"{mbit}mbit", "burst", "4kb", "latency", BUFFER)
        for modem in modems:
            for link in ("lan", "wan"):
                modem.run("tc", "qdisc", "add", "dev", link, "root", *queue)

    @property
    def starts(self) -> int:
        return len(self._starts.read_text())

    @property
    def megabytes_to_third(self) -> float:
        [link] = json.loads(self.modems[2].run("ip", "-j", "-s", "link", "show", "lan"))
        return link["stats64"]["tx"]["bytes"] / 1e6

    def await_all(self) -> None:
        def are_equal() -> bool:
            statuses = [node.ask("status") for node in self.cluster.running]
            return all(statuses) and len({each["applied_index"] for each in statuses}) == 1

        at_leisure(are_equal, "all members have all entries", PATIENCE_SECONDS)

    @contextmanager
    def measured(self, what: str, interruptions: list[int]) -> Iterator[None]:
        """Print what the block has cost, and add its number of interruptions to the list."""
        starts, megabytes, began = self.starts, self.megabytes_to_third, time.monotonic()
        ping = self.nodes[0].host.start("ping", "-nq", "-i", "0.05", self.ips[2])
        yield
        self.await_all()
        seconds = time.monotonic() - began
        ping.send_signal(signal.SIGINT)
        [longest] = re.findall(r"= [\d.]+/[\d.]+/([\d.]+)/", ping.communicate()[0])
        at_leisure(lambda: any(each.runs_services() for each in self.cluster.running), "it runs")
        interruptions.append(self.starts - starts)
        print(
            f"  {what}: {interruptions[-1]} interruptions, {seconds:.1f} s, longest ping "
            f"{float(longest):.0f} ms, {self.megabytes_to_third - megabytes:.1f} MB to node-3",
            flush=True,
        )


def push(node: Node, dice: Random) -> None:
    """The payloads are random, so that a snapshot cannot be much smaller than they are."""
    tasks = [{"payload": dice.randbytes(TASK_BYTES // 2).hex()} for _ in range(TASKS_PER_PUSH)]
    try:
        node.call("queue_push", tasks=tasks, forward=True)
    except NefiaError as error:
        print(f"  a push has failed: {error.message}", flush=True)


def own_traffic(sites: Sites) -> bool:
    """Return whether the service has run throughout."""
    first, _, third = sites.nodes
    dice, interruptions = Random(0), []
    for node in (first, third):
        with sites.measured(f"{PUSHES} pushes of 900 kB on {node.node_id}", interruptions):
            for _ in range(PUSHES):
                push(node, dice)
    third.stop()
    for _ in range(3):
        sites.cluster.wait_leader().call("queue_push", payload="compacted")
    sites.cluster.wait_leader().call("snapshot")
    with sites.measured("a snapshot", interruptions):
        third.start()
        third.wait_ready()
    assert any("snapshot_sent" in node.log_text for node in sites.nodes), "no snapshot was sent"
    return not any(interruptions)


def foreign_upload(sites: Sites) -> bool:
    """Return whether a failover names the congested link."""
    first, second, _ = sites.nodes

    def until_closed(step) -> None:
        with suppress(OSError):
            while step():
                pass

    def named() -> list[str]:
        events = (second.ask("history", consistency="local") or {}).get("events", ())
        return [it["detail"] for it in events if "congested" in it["detail"]]

    with socket_on(second.host, sites.ips[1]) as listener:
        listener.listen()
        sender, receiver = tcp_pair(socket_on(first.host, sites.ips[0]), listener)
    with sender, receiver:
        for step in (lambda: sender.send(bytes(1 << 16)), lambda: receiver.recv(1 << 16)):
            threading.Thread(target=until_closed, args=(step,), daemon=True).start()
        with suppress(AssertionError):
            at_leisure(named, "a failover names the link", UPLOAD_SECONDS)
        sender.shutdown(socket.SHUT_RDWR)
    sites.await_all()
    print(f"  {named() or second.status().get('last_failover')}")
    return bool(named())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--narrow", nargs="+", choices=("one", "all"), default=("one", "all"))
    parser.add_argument("--mbit", type=float, default=5)
    parser.add_argument("--delay-ms", type=float, default=0, help="from a modem to the internet")
    parser.add_argument("--release", metavar="COMMIT", help="run this release")
    parser.add_argument("--upload", action="store_true")
    options = parser.parse_args()
    passed = []
    for narrow in ["all"] if options.upload else options.narrow:
        print(f"{narrow} behind {options.mbit:g} Mbit/s, {options.delay_ms:g} ms away:", flush=True)
        with (
            tempfile.TemporaryDirectory() as directory,
            Sites(Path(directory), options.release, options.delay_ms / 1000) as sites,
        ):
            sites.narrow(sites.modems if narrow == "all" else sites.modems[2:], options.mbit)
            passed.append(foreign_upload(sites) if options.upload else own_traffic(sites))
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
