"""Failovers of virtual IPs on real daemons, as a client on the same switch sees them.

    python -m tests.trials.virtual_ips [--count 20] [--patient] frozen|flushed|many|services...

frozen    All of the leader's processes are stopped. It must be silent before its successor speaks.
flushed   Its nftables ruleset is flushed as well. The overlap must end with the lifetime.
many      A switchover of 200 addresses must take at most three times as long as that of one.
services  128 services fail over, and survive a flushed ruleset.
"""

import argparse
import json
import math
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from nefia.base.text import parse_duration
from tests.end_to_end.cluster import EMULATED, PATIENT
from tests.end_to_end.lan import SERVICE, V4, V6, Lan
from tests.waiting import IN_GUEST, at_leisure

EXPIRY_DELAY_SECONDS = 1.0
"""The kernel rounds the timer that expires addresses up to a whole second."""


class Observed:
    """A cluster whose client asks for `ips`."""

    def __init__(self, stack, services, ips, raft, count=3):
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.lan = stack.enter_context(Lan(directory, services, raft=raft, count=count))
        self.lan.form()
        self._observer = self.lan.client.start(
            sys.executable, "-m", f"{__package__}.lan_observer", *ips
        )
        self._ips = ips

    def pause(self, is_paused):
        self._observer.send_signal(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def _read(self):
        print(file=self._observer.stdin, flush=True)
        return json.loads(self._observer.stdout.readline())

    def settle(self):
        self.lan.cluster.wait_healthy()
        leader = self.lan.serving()
        only = {f"{ip} {self.lan.mac(leader)}" for ip in self._ips}
        at_leisure(lambda: set(self._read()) == only, "only the leader answers")
        return leader

    def gaps(self, old, act, then_wait=0.0):
        """For each IP, the seconds from the old leader's last frame to its successor's first."""
        seen, mac = {}, self.lan.mac(old)

        def note():
            for key, (first, last) in self._read().items():
                seen.setdefault(key, [first, last])[1] = last
            return {ip for key in seen for ip, other in [key.split()] if other != mac}

        at_leisure(lambda: note() or len(seen) == len(self._ips), "the leader answers")
        act()
        at_leisure(lambda: note() == set(self._ips), "a successor answers")
        time.sleep(then_wait)
        note()
        last = {ip: seen.pop(f"{ip} {mac}")[1] for ip in self._ips}
        first = {
            ip: min(at for key, (at, _) in seen.items() if key.split()[0] == ip) for ip in last
        }
        return first, last


def freezes(count, raft, *, flush):
    lease = parse_duration(raft.get("leader_lease", "500ms"))
    limit = math.ceil(lease) + 2 + EXPIRY_DELAY_SECONDS
    gaps = {V4: [], V6: []}
    with ExitStack() as stack:
        site = Observed(stack, [SERVICE], [V4, V6], raft)
        for ip in gaps:
            site.lan.client.keep("ping", "-q", "-i0.005", ip)
        for _ in range(count):
            old, frozen_at = site.settle(), []

            def freeze(old=old, frozen_at=frozen_at):
                site.lan.signal_all(old, signal.SIGSTOP)
                frozen_at.append(time.time())
                if flush:
                    site.lan.hosts[old].run("nft", "flush", "ruleset")

            first, last = site.gaps(old, freeze, limit if flush else 0.5)
            site.lan.signal_all(old, signal.SIGCONT)
            for ip, found in gaps.items():
                found.append(first[ip] - last[ip])
                assert last[ip] - frozen_at[0] <= limit if flush else found[-1] > 0, (ip, found)
    for ip, found in gaps.items():
        what, seconds = ("overlap", [-each for each in found]) if flush else ("silence", found)
        print(
            f"{ip}: {count} of {count}; {what} {min(seconds):.2f} to {max(seconds):.2f} s, "
            f"median {statistics.median(seconds):.2f} s"
        )


def many(count, raft):
    """From the request to the first frame of the successor for its last address."""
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
                sites[size].pause(True)
            took = {size: [] for size in sites}
            for _ in range(count):
                for size, site in sites.items():
                    site.pause(False)
                    old = site.settle()
                    time.sleep(1.2)
                    began = []

                    def transfer(old=old, began=began):
                        began.append(time.time())
                        old.call("transfer_leader")

                    first, _ = site.gaps(old, transfer)
                    took[size].append(max(first.values()) - began[0])
                    time.sleep(1.2)
                    site.pause(True)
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
            first, last = site.gaps(old, old.kill)
            assert min(first.values()) > max(last.values())
            print(f"128 services ran again {max(first.values()) - began:.2f} s after kill -9")
            old.start()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="+", choices=["frozen", "flushed", "many", "services"])
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    options = parser.parse_args()
    raft = EMULATED if IN_GUEST else PATIENT if options.patient else {}
    for kind in options.kinds:
        print(kind, flush=True)
        if kind in ("frozen", "flushed"):
            freezes(options.count, raft, flush=kind == "flushed")
        else:
            {"many": many, "services": services}[kind](options.count, raft)


if __name__ == "__main__":
    main()
