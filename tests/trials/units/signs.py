"""When each service shows on which machine: by its cgroup, or by its frames at a client."""

import statistics
import sys
import time
from collections import defaultdict

from tests.lab.hosts import Host
from tests.lab.network import VIRTUAL_IP, VIRTUAL_IPV6
from tests.lab.site import Site
from tests.lab.sniffer import TUNNEL, Sightings, Sniffer
from tests.trials.units.services import CGROUPS, running, settled
from tests.waiting import at_leisure, repeating

SAMPLE_SECONDS = 0.002
ALL = {*CGROUPS, VIRTUAL_IP, VIRTUAL_IPV6, TUNNEL}
INTO_THE_TUNNEL = """
import socket, time
sender = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
for _ in range(2_000_000):
    time.sleep(0.01)
    try:
        sender.sendto(b"", ("10.77.0.11", 9))
    except OSError:
        pass
"""
"""Each machine sends into its tunnel whenever it has one, so that a tunnel that is up shows."""


class Signs:
    def __init__(self, site: Site, client: Host) -> None:
        self.lasted: dict[str, list[float]] = defaultdict(list)
        """The seconds that each service kept running after each fault."""
        self._site = site
        self._by_mac = {machine.mac: machine for machine in site.machines}
        self._sniffer = Sniffer(client, [VIRTUAL_IP, VIRTUAL_IPV6])
        site.at_boot(lambda machine: machine.host.keep(sys.executable, "-c", INTO_THE_TUNNEL))

    def fail_over(self, fault, then_wait: float = 0.2) -> dict[str, float]:
        """Return for each service the seconds from its last sign on the old leader to its first on
        the new one. A negative gap is a split brain."""
        old, _ = settled(self._site)
        seen = Sightings()

        def sample() -> None:
            for name in CGROUPS:
                seen.add({(name, each): [time.time()] * 2 for each in running(self._site, name)})

        def has_all(part) -> bool:
            frames = self._sniffer.read().items()
            seen.add({(name, self._by_mac[mac]): times for (name, mac), times in frames})
            return part(old).keys() == ALL

        self._sniffer.read()
        with repeating(sample, SAMPLE_SECONDS):
            at_leisure(lambda: has_all(seen.on), "all services show on the leader")
            with fault(old):
                began = time.time()
                at_leisure(lambda: has_all(seen.elsewhere), "all show on a successor")
                time.sleep(then_wait)
                has_all(seen.on)
                last = seen.on(old)
                first = seen.elsewhere(old)
        for name in ALL:
            self.lasted[name].append(max(0.0, last[name] - began))
        return {name: first[name] - last[name] for name in ALL}

    def overlaps(self, fault, rounds: int = 1, then_wait: float = 0.2) -> set[str]:
        """Fail over so often, and return the services that ever showed on two machines at once."""
        self.lasted.clear()
        gaps = [self.fail_over(fault, then_wait) for _ in range(rounds)]
        for name, lasted in sorted(self.lasted.items()):
            print(
                f"{name}: silent {statistics.median(lasted):.3f} s after the fault in the median, "
                f"{max(lasted):.3f} s at most, and {min(each[name] for each in gaps):.3f} s or "
                "more before its successor"
            )
        return {name for each in gaps for name in ALL if each[name] <= 0}
