"""Makes a site a hub between three remote hosts, which know only its virtual IP and its key.

machines 192.0.2.1-3, virtual IP .10 ─┬─ two remote hosts, .21 and .22
a laptop without a file, .40 ─────────┴─ NAT .30 ── the third, which is the site's client
"""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from tests.lab import faults
from tests.lab.hosts import Host
from tests.lab.hub import await_endpoints
from tests.lab.laptops import Tunnel, behind_nat
from tests.lab.machines.base import Machine
from tests.lab.moves import Fault
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, Ping, longest_gap, reaches
from tests.waiting import LIMIT_SECONDS, until

FIRST_REMOTE = "10.77.0.11"
MARGIN_SECONDS = 0.5
FROZEN_SECONDS = 2.5


class Remotes:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.hosts = [site.add_host(21), site.add_host(22), behind_nat(site, site.add_host(30))]
        self._tunnel = Tunnel(site.directory)
        self.peers = [self._tunnel.add_laptop(host) for host in self.hosts]
        self.hub_file = self._tunnel.file
        self.laptop = site.add_host(40)
        self.laptop_file = site.directory / "office.conf"

    def services(self) -> list[dict[str, Any]]:
        return [virtual_ip(), self._tunnel.service(name="tunnel", source=VIRTUAL_IP)]

    def form(self, *services: dict[str, Any]) -> Self:
        """Form the site, by default with `services()`, and connect the remote hosts."""
        self.site.form(*(services or self.services()))
        for peer in self.peers:
            peer.connect(keepalive=25)
        self.await_replies()
        await_endpoints(self.site, [peer.keys.public for peer in self.peers])
        self.client = self.site.add_client(HUB_IN_TUNNEL, on=self.hosts[-1])
        return self

    def await_replies(self) -> None:
        until(lambda: all(reaches(it, seconds=0.5) for it in self.hosts), "all reach the hub")

    def hub(self) -> Host:
        return self.site.leader().host

    def follower(self) -> Machine:
        leader = self.site.leader()
        return next(each for each in self.site.others(leader) if each.is_running)

    def tunnel(self, *arguments: str, timeout: float = LIMIT_SECONDS) -> str:
        """Run `nefia tunnel` on a follower, and return its standard output."""
        done = self.follower().cli("tunnel", *arguments, timeout=timeout)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def kill_at_answer(self, *arguments: str) -> Machine:
        """Kill the leader as soon as `nefia tunnel` has answered, and return it."""
        self.site.cluster.wait_healthy()
        leader = self.site.serving()
        self.tunnel(*arguments)
        leader.kill()
        return leader

    def peers_as_set(self) -> dict[str, list[str]]:
        """Return each peer's preshared key, endpoint, allowed IPs and keepalive, by public key."""
        lines = map(str.split, self.hub().run("wg", "show", "wg0", "dump").splitlines()[1:])
        return {key: [*rest[:3], rest[-1]] for key, *rest in lines}

    def silences(self, fault: Fault) -> list[float]:
        """Depose the leader, and return each remote host's longest silence in seconds."""
        leader = self.site.cluster.wait_healthy()
        self.await_replies()
        pings = [Ping(host) for host in self.hosts]
        time.sleep(MARGIN_SECONDS)
        with fault(leader):
            self.site.serving(but=leader)
            self.await_replies()
            time.sleep(MARGIN_SECONDS)
            return [longest_gap(ping.end()) for ping in pings]


@contextmanager
def nap(machine: Machine) -> Iterator[float]:
    """The daemon and the guard freeze for a while, so that only the kernel silences the tunnel."""
    with faults.freeze_all(machine) as began:
        machine.host.signal_all(signal.SIGCONT, "wireguard-go")
        time.sleep(FROZEN_SECONDS)
    yield began
