"""Many virtual IPs on real daemons, as a client on the same switch sees them move."""

import random
import signal
import statistics
import time
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from tests.end_to_end.dual_stack import BOTH_IPS, SERVICE, dual_stack_site
from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import Check
from tests.lab.profiles import VIP_PROFILE
from tests.lab.site import Site
from tests.lab.sniffer import Sightings, Sniffer
from tests.waiting import at_leisure

pytestmark = needs_hosts

MANY = {
    "IPv4": [f"192.0.2.{10 + n}/24" if n < 80 else f"10.9.0.{n + 1}/16" for n in range(200)],
    "IPv6": [f"2001:db8::1:{n + 1:x}/64" for n in range(200)],
}


class Watch:
    """A client that probes `ips`."""

    def __init__(self, site: Site, *ips: str):
        self.sniffer = Sniffer(site.add_host(100), ips)
        self._site = site
        self._ips = set(ips)

    def settle(self):
        """Return the leader, once only it answers."""
        self._site.cluster.wait_healthy()
        leader = self._site.serving()
        only = {(ip, leader.mac) for ip in self._ips}
        at_leisure(lambda: set(self.sniffer.read()) == only, "only the leader answers")
        return leader

    def move(self, old, fault):
        """Return the seconds until the last IP has moved, and those between the two owners."""
        seen = Sightings()

        def all_in(part):
            seen.add(self.sniffer.read())
            return part(old.mac).keys() == self._ips

        at_leisure(lambda: all_in(seen.on), "the leader answers")
        began = time.time()
        with fault(old):
            at_leisure(lambda: all_in(seen.elsewhere), "a successor answers")
        arrivals = seen.elsewhere(old.mac).values()
        return max(arrivals) - began, min(arrivals) - max(seen.on(old.mac).values())


@pytest.mark.parametrize("family", MANY)
def test_200_addresses_take_at_most_three_times_as_long_as_one(workdir, timeouts, sized, family):
    watches = {}
    took = {1: [], 200: []}
    with ExitStack() as stack:
        for size in took:
            site = dual_stack_site(workdir / str(size), namespaces(raft=timeouts), count=2)
            addresses = MANY[family][:size][::-1]  # The watched one is added and announced last.
            stack.enter_context(site).form(SERVICE | {"addresses": addresses, "interface": "eth0"})
            watches[size] = Watch(site, addresses[-1].split("/")[0])
            watches[size].sniffer.pause(True)
        for _ in range(sized(2, 5, 20)):
            for size, watch in watches.items():
                watch.sniffer.pause(False)
                old = watch.settle()
                time.sleep(1.2)
                seconds, _ = watch.move(old, faults.switchover)
                took[size].append(seconds)
                time.sleep(1.2)
                watch.sniffer.pause(True)
    one, many = map(statistics.median, took.values())
    print(f"{family}: 1 address {one * 1000:.0f} ms, 200 {many * 1000:.0f} ms (medians)")
    assert many <= 3 * one


def test_128_services_survive_a_flushed_ruleset_and_fail_over(workdir, timeouts, sized):
    services = [
        {"name": f"ip{n:030}", "kind": "address", "address": f"192.0.2.{101 + n}/24"}
        for n in range(128)
    ]
    with dual_stack_site(workdir, namespaces(raft=timeouts)) as site:
        site.form(*services)
        site.add_client("192.0.2.228")
        watch = Watch(site, "192.0.2.101", "192.0.2.228")
        for _ in range(sized(2, 5, 20)):
            old = watch.settle()
            term = old.status()["term"]
            old.run("nft", "flush ruleset")
            at_leisure(lambda old=old: ".228" in old.host.run("nft", "list ruleset"), "a new lease")
            assert old.status()["term"] == term
            seconds, gap = watch.move(old, faults.kill)
            assert gap > 0
            print(f"128 services ran again {seconds:.2f} s after kill -9")


@contextmanager
def frozen_for_good(machine, *, flushes=False):
    """Its processes never wake. Unlike after a power loss, its kernel keeps the addresses."""
    with faults.freeze_all(machine):
        if flushes:
            machine.run("nft", "flush ruleset")
        time.sleep(1)
        yield
        machine.host.signal_all(signal.SIGKILL)
    machine.process.wait()
    machine.start()


def test_the_kernel_silences_a_frozen_leader_before_its_successor_begins(workdir, sized):
    with dual_stack_site(workdir, namespaces(raft=VIP_PROFILE)) as site:
        site.form(SERVICE)
        site.add_client(VIRTUAL_IP)
        watch = Watch(site, *BOTH_IPS)
        for _ in range(sized(2, 5, 20)):
            old = watch.settle()
            time.sleep(random.uniform(0.5, 0.6))
            _, gap = watch.move(old, frozen_for_good)
            print(f"silent {gap * 1000:.0f} ms before the successor")
            assert gap > 0

        site.observer.check()
        site.observer.waive(Check.TWO_OWNERS, because="the test removes the kernel's lease")
        _, gap = watch.move(watch.settle(), partial(frozen_for_good, flushes=True))
        assert gap < 0, "the trial cannot see an overlap"
        assert site.observer.owners.overlaps, "the observer has missed the overlap"
