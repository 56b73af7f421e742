"""Many virtual IPs on real daemons, as a client on the same switch sees them move.

    python -m tests.trials.virtual_ips [--count 20] [--patient] many|services|frozen...

many      A switchover of 200 addresses must take at most three times as long as that of one.
services  128 services fail over, and survive a flushed ruleset.
frozen    With the profile for virtual IPs and all of the leader's processes stopped, its addresses
          are silent before the successor's first frame. Without its nftables tables they are not.
"""

import argparse
import random
import signal
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.virtual_ip import VIP_PROFILE
from tests.end_to_end.lan import SERVICE, V4, V6, Lan
from tests.lab.daemon import EMULATED, PATIENT
from tests.trials.lan_observer import Observer, Sightings
from tests.waiting import IN_GUEST, at_leisure


class Observed:
    """A cluster whose client probes `ips`."""

    def __init__(self, stack, services, ips, raft, count=3):
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.lan = stack.enter_context(Lan(directory, services, raft=raft, count=count))
        self.lan.form()
        self.observer = Observer(self.lan.client, ips)
        self._ips = ips

    def settle(self):
        self.lan.cluster.wait_healthy()
        leader = self.lan.serving()
        only = {(ip, self.lan.mac(leader)) for ip in self._ips}
        at_leisure(lambda: set(self.observer.read()) == only, "only the leader answers")
        return leader

    def move(self, old, act):
        """Return for each IP the successor's first frame and the old leader's last, as times."""
        seen, mac = Sightings(), self.lan.mac(old)

        def all_in(part):
            seen.add(self.observer.read())
            return part(mac).keys() == set(self._ips)

        at_leisure(lambda: all_in(seen.on), "the leader answers")
        act()
        at_leisure(lambda: all_in(seen.elsewhere), "a successor answers")
        return seen.elsewhere(mac), seen.on(mac)


def many(count, raft):
    """Measure from the request to the successor's first frame for its last address."""
    sizes = {
        "IPv4": lambda n: [
            f"192.0.2.{10 + i}/24" if i < 80 else f"10.9.{i // 250}.{i % 250 + 1}/16"
            for i in range(n)
        ],
        "IPv6": lambda n: [f"2001:db8::1:{i + 1:x}/64" for i in range(n)],
    }
    for family, made in sizes.items():
        with ExitStack() as stack:
            sites = {}
            for size in (1, 200):
                addresses = made(size)[::-1]  # The observed one is added and announced last.
                service = SERVICE | {"addresses": addresses, "interface": "eth0"}
                sites[size] = Observed(stack, [service], [addresses[-1].split("/")[0]], raft, 2)
                sites[size].observer.pause(True)
            took = {size: [] for size in sites}
            for _ in range(count):
                for size, site in sites.items():
                    site.observer.pause(False)
                    old = site.settle()
                    time.sleep(1.2)
                    began = []

                    def transfer(old=old, began=began):
                        began.append(time.time())
                        old.call("transfer_leader")

                    first, _ = site.move(old, transfer)
                    took[size].append(max(first.values()) - began[0])
                    time.sleep(1.2)
                    site.observer.pause(True)
            one, all_ = (statistics.median(each) for each in took.values())
            print(f"{family}: 1 address {one * 1000:.0f} ms, 200 {all_ * 1000:.0f} ms (medians)")
            assert all_ <= 3 * one


def services(count, raft):
    listed = [
        {"name": f"ip{n:030}", "kind": "address", "address": f"192.0.2.{101 + n}/24"}
        for n in range(128)
    ]
    with ExitStack() as stack:
        site = Observed(stack, listed, ["192.0.2.101", "192.0.2.228"], raft)
        for _ in range(count):
            old = site.settle()
            term, run = old.status()["term"], site.lan.hosts[old].run
            run("nft", "flush", "ruleset")
            at_leisure(lambda run=run: ".228" in run("nft", "list ruleset"), "the lease is back")
            assert old.status()["term"] == term
            began = time.time()
            first, last = site.move(old, old.kill)
            assert min(first.values()) > max(last.values())
            print(f"128 services ran again {max(first.values()) - began:.2f} s after kill -9")
            old.start()


def frozen(count, _raft):
    with ExitStack() as stack:
        site = Observed(stack, [SERVICE], [V4, V6], VIP_PROFILE)

        def gap(*, flushes):
            old = site.settle()
            time.sleep(random.uniform(0.5, 0.6))

            def freeze():
                site.lan.signal_all(old, signal.SIGSTOP)
                if flushes:
                    site.lan.hosts[old].run("nft", "flush", "ruleset")
                time.sleep(1)

            first, last = site.move(old, freeze)
            site.lan.kill_all(old)
            old.start()
            return min(first.values()) - max(last.values())

        gaps = [gap(flushes=False) for _ in range(count)]
        print(f"silent {min(gaps) * 1000:.0f} to {max(gaps) * 1000:.0f} ms before the successor")
        assert min(gaps) > 0
        assert gap(flushes=True) < 0, "the trial cannot see an overlap"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="+", choices=["many", "services", "frozen"])
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    options = parser.parse_args()
    raft = EMULATED if IN_GUEST else PATIENT if options.patient else {}
    for kind in options.kinds:
        print(kind, flush=True)
        {"many": many, "services": services, "frozen": frozen}[kind](options.count, raft)


if __name__ == "__main__":
    main()
