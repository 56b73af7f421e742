"""A leader wakes from a pause that its clocks do not show, and has captured a client.

    python -m tests.trials.pause [--count 3] [--seconds 4 14] [--partitioned]

It prints for how long the old leader still answers, for how long the client gets no answer at a
stretch, and when no node warns of a conflict any more. The old leader wakes with 3 s of lease left.
With `--partitioned`, it reaches the clients at once, and the members only after 6 s.
"""

import argparse
import re
import signal
import tempfile
import time
from pathlib import Path

from tests.end_to_end.lan import SERVICE, V4, V6
from tests.end_to_end.paused_leader import PausableLan
from tests.lab.hosts import Host
from tests.lab.tunnels import longest_gap

LEASE_LEFT_SECONDS = 3.0
PARTITION_SECONDS = 6
WATCH_SECONDS = 12


def start_pings(host):
    # The replies of the whole watch fit into the pipe.
    return [host.start("ping", "-nD", "-i", "0.02", ip) for ip in (V4, V6)]


def reply_times(ping):
    ping.send_signal(signal.SIGINT)
    return [float(at) for at in re.findall(r"\[([0-9.]+)\] \d+ bytes", ping.communicate()[0])]


def watch_first(lan, watcher):
    """Have `watcher` talk only to the old leader, so that neither needs to broadcast."""
    lan.switch.plug_in(watcher, "192.0.2.101/24")
    watcher.run("ip", "address", "add", "2001:db8::1101/64", "dev", "eth0", "nodad")
    for ip in (V4, V6):
        watcher.run("ip", "neighbour", "replace", ip, "lladdr", lan.mac(lan.first), "dev", "eth0")
        for host in (watcher, lan.client):
            host.run("ping", "-c1", ip)


def has_conflict(lan):
    return any("has claimed" in (node.status().get("warning") or "") for node in lan.nodes)


def trial(directory, seconds, is_partitioned):
    lease = seconds + LEASE_LEFT_SECONDS
    lan = PausableLan(directory, [SERVICE], lease=lease, stop_budget=0.5, raft={})
    with lan, Host() as watcher:
        assert lan.form() is lan.first
        watch_first(lan, watcher)
        paused_at = time.time()
        lan.pause()
        lan.successor()
        time.sleep(max(0, paused_at + seconds - 0.2 - time.time()))
        of_watcher, of_client = start_pings(watcher), start_pings(lan.client)
        time.sleep(0.2)
        lan.capture_client()
        lan.wake(members=not is_partitioned)
        woke_at, warned = time.time(), 0
        for second in range(1, WATCH_SECONDS + 1):
            time.sleep(max(0, woke_at + second - time.time()))
            if second == PARTITION_SECONDS:
                lan.connect(lan.first, clients=True, members=True)
            warned = second if has_conflict(lan) else warned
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
    parser.add_argument("--seconds", type=float, nargs="+", default=[4, 14])
    parser.add_argument("--partitioned", action="store_true")
    options = parser.parse_args()
    for seconds in options.seconds * options.count:
        with tempfile.TemporaryDirectory() as directory:
            trial(Path(directory), seconds, options.partitioned)


if __name__ == "__main__":
    main()
