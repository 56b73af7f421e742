"""Measures what the hub's DNS adds to a move, and how soon a change reaches a laptop.

One hub moves with DNS and without it in turn. The laptop pings it and asks it every 10 ms. This
needs root, WireGuard, dnsmasq and dig.
"""

import argparse
import os
import re
import signal
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, pairwise
from pathlib import Path
from statistics import median

from benchmarks.measure import machine, memory_mib, positive, table
from nefia.hub.dns.messages import NO_ERROR
from tests.lab import faults
from tests.lab.dns import (
    INTRANET,
    MOVED,
    DnsHub,
    add_absent_devices,
    asking,
    resolvers_on,
    seconds_until,
)
from tests.lab.hub import SERVER
from tests.lab.machines.base import Kind
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, new_pair

MARGIN_SECONDS = 0.3
"""The laptop also asks for this long before and after a move."""


@contextmanager
def hub_on(kind: Kind) -> Iterator[DnsHub]:
    with tempfile.TemporaryDirectory(prefix="nefia-") as name, Site(Path(name), kind) as site:
        yield DnsHub(site)


def move(hub: DnsHub, fault: str, *, has_dns: bool) -> tuple[float, float]:
    """Return the tunnel's pause, and how much later than the tunnel DNS has returned."""
    if has_dns:
        hub.switch_on()
    else:
        hub.site.settle().ok("tunnel", "dns", "off", "--yes")
    old = hub.site.settle()
    output = hub.site.directory / "pings"
    ping = hub.laptop.keep("ping", "-nD", "-i0.01", HUB_IN_TUNNEL, output=output)
    with asking(hub.laptop, "laptop.vpn.internal") as answers:
        time.sleep(MARGIN_SECONDS)
        with faults.MOVES[fault](old):
            time.sleep(MARGIN_SECONDS)  # Asking the nodes would slow a quick move down.
            hub.site.serving(but=old)
            hub.client.await_service()
            time.sleep(MARGIN_SECONDS)
            os.kill(ping, signal.SIGINT)
    replies = map(float, re.findall(r"\[([0-9.]+)\] \d+ bytes", output.read_text()))
    gone, back = max(pairwise(replies), key=lambda gap: gap[1] - gap[0])
    assert all(code == NO_ERROR for _, code in answers), "the hub has denied a name"
    lag = min(at for at, _ in answers if at >= back) - back if has_dns else 0.0
    return back - gone, lag


def moves(hub: DnsHub, seconds: float) -> Iterator[tuple[object, ...]]:
    found = defaultdict(list)
    deadline = time.monotonic() + seconds
    for number in count():
        for fault in faults.MOVES:
            for has_dns in (True, False) if number % 2 else (False, True):
                found[fault, has_dns].append(move(hub, fault, has_dns=has_dns))
        if time.monotonic() > deadline:
            break
    for fault in faults.MOVES:
        without, with_dns = (median(pause for pause, _ in found[fault, it]) for it in (False, True))
        lags = [lag for _, lag in found[fault, True]]
        yield fault, len(lags), without, with_dns, with_dns / without, max(lags)


def changes(hub: DnsHub) -> Iterator[tuple[str, float]]:
    """Yield the time from each request to the right answer."""
    leader = hub.switch_on()

    def timed(action: str, question: str, answer: list[str], **params: object) -> float:
        began = time.monotonic()
        leader.call(f"tunnel_{action}", **params)
        seconds_until(hub.laptop, question, answer)
        return time.monotonic() - began

    address = ["10.77.0.3"]
    seconds_until(hub.laptop, INTRANET, [SERVER])  # The old answer is then in the cache.
    yield "another upstream", timed("dns_on", INTRANET, [MOVED], upstreams=[hub.new.ip])
    yield "new", timed("add", "a.vpn.internal", address, name="a", public_key=new_pair().public)
    yield "renamed", timed("rename", "b.vpn.internal", address, name="a", new_name="b")
    yield "removed", timed("remove", "b.vpn.internal", [], name="b")
    expiry = timed("set", "pc-0-abcdefgh.vpn.internal", [], name="pc-0@abcdefgh", expires="2s")
    yield "expired", expiry - 2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=positive, default=90, help="begin no round after these")
    parser.add_argument("--devices", type=positive, default=6000, help="for the changes")
    options = parser.parse_args()
    print(machine())
    with hub_on(namespaces(raft={})) as hub:
        columns = "move", "rounds", "without DNS (s)", "with (s)", "ratio", "DNS later, at most (s)"
        print(table(columns, moves(hub, options.seconds)), flush=True)
    with hub_on(namespaces()) as hub:  # Raft's timeouts have no part in these.
        with hub.client.away(because="wireguard-go stands still while it adds so many"):
            add_absent_devices(hub.site.settle(), options.devices)
        print(table((f"change among {options.devices} devices", "right after (s)"), changes(hub)))
        [pid] = resolvers_on(hub.site.leader().host)
        print(f"dnsmasq takes {memory_mib(pid):.1f} MiB.")


if __name__ == "__main__":
    main()
