"""A leader wakes from a pause that its clocks do not show, and has captured a client.

    python -m benchmarks.pause [--count 3] [--partitioned]

It prints for how long the old leader still answers, for how long the client gets no answer at a
stretch, and when no node warns of a conflict any more. The old leader wakes with 3 s of lease left.
With `--partitioned`, it reaches the clients at once, and the members only after 6 s.
"""

import argparse
import re
import signal
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.end_to_end.dual_stack import BOTH_IPS, SERVICE, dual_stack_site
from tests.end_to_end.paused_leader import capture, make_pausable, paused
from tests.lab import faults
from tests.lab.machines.namespace import namespaces
from tests.lab.observer import Check
from tests.lab.tunnels import longest_gap

PAUSES_SECONDS = (4, 14)
LEASE_LEFT_SECONDS = 3.0
PARTITION_SECONDS = 6
WATCH_SECONDS = 12


def start_pings(host):
    # The replies of the whole watch fit into the pipe.
    return [host.start("ping", "-nD", "-i", "0.02", ip) for ip in BOTH_IPS]


def reply_times(ping):
    ping.send_signal(signal.SIGINT)
    return [float(at) for at in re.findall(r"\[([0-9.]+)\] \d+ bytes", ping.communicate()[0])]


def has_conflict(site):
    return any("has claimed" in (node.status().get("warning") or "") for node in site.machines)


def trial(directory, seconds, is_partitioned):
    with dual_stack_site(directory, namespaces(raft={})) as site, ExitStack() as partition:
        site.observer.waive(Check.TWO_OWNERS, because="the leader's clocks hide its pause")
        old = make_pausable(site, lease=seconds + LEASE_LEFT_SECONDS, stop_budget=0.5)
        assert site.form(SERVICE) is old
        client = site.add_host(100)
        watcher = site.add_host(101)
        for ip in BOTH_IPS:
            # The watcher talks only to the old leader, so that neither needs to broadcast.
            watcher.shell(f"ip neighbour replace {ip} lladdr {old.mac} dev eth0", f"ping -c1 {ip}")
            client.run("ping", "-c1", ip)
        paused_at = partition.enter_context(faults.partition(old))
        with paused(site, old):
            time.sleep(max(0, paused_at + seconds - 0.2 - time.monotonic()))
            of_watcher = start_pings(watcher)
            of_client = start_pings(client)
            time.sleep(0.2)
            capture(client, by=old)
            if not is_partitioned:
                partition.close()
        woke_at, warned = time.time(), 0
        for second in range(1, WATCH_SECONDS + 1):
            time.sleep(max(0, woke_at + second - time.time()))
            if second == PARTITION_SECONDS:
                partition.close()
            warned = second if has_conflict(site) else warned
        ended_at = time.time()
        served = max(max(reply_times(each), default=woke_at) for each in of_watcher) - woke_at
        cut_off = [
            longest_gap([woke_at, *(at for at in reply_times(each) if at > woke_at), ended_at])
            for each in of_client
        ]
    print(
        f"paused for {seconds:g} s: answered for {max(served, 0):.2f} s; client cut off for "
        f"{cut_off[0]:.2f} s (IPv4) and {cut_off[1]:.2f} s (IPv6); "
        + ("the warning stays" if warned == WATCH_SECONDS else f"no warning after {warned + 1} s"),
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=3)
    parser.add_argument("--partitioned", action="store_true")
    options = parser.parse_args()
    for seconds in PAUSES_SECONDS * options.count:
        with tempfile.TemporaryDirectory() as directory:
            trial(Path(directory), seconds, options.partitioned)


if __name__ == "__main__":
    main()
