"""Checks of a hub with addresses, tunnels and `COMMAND`, beside other users of nftables."""

import random
import sys
import time
from ipaddress import IPv4Address

from tests.lab.idle_clients import IdleClients
from tests.lab.machines.base import Machine
from tests.lab.tunnels import longest_gap
from tests.waiting import at_leisure

COMMAND = {"name": "app", "kind": "command", "run": ["sleep", "infinity"]}
GENERATION = "from nefia.linux.nftables import generation; print(generation())"
LOAD_SECONDS = 600
TABLES = {
    # All virtual IPs share the two tables that are named after the first.
    "table inet nefia_ip_192.0.2.10",
    "table arp nefia_ip_192.0.2.10",
    "table inet nefia_wg4",
    "table inet nefia_wg6",
    "table inet nefia_access_copy/wg4",
    "table inet nefia_access_copy/wg6",
    "table inet nefia_answers/wg4",
    "table inet nefia_answers/wg6",
}


def commits(hub: Machine) -> int:
    return int(hub.host.run(sys.executable, "-c", GENERATION))


def assert_no_commits(vpn: IdleClients, seconds: float) -> None:
    hub = vpn.site.serving()
    before = commits(hub)
    time.sleep(seconds)
    made = commits(hub) - before
    assert made == 0, f"{made} commits in {seconds:g} s"
    assert hub.runs_services(), hub.status()


def blocklist(count: int) -> str:
    """The ranges are shuffled, as in a list that is merged from several sources."""
    firsts = [IPv4Address("100.64.0.0") + 8 * n for n in range(count)]
    random.Random(0).shuffle(firsts)
    elements = ",\n".join(f"{first}-{first + 4}" for first in firsts)
    declaration = "set blocked { type ipv4_addr; flags interval; }"
    return (
        f"table inet theirs {{ {declaration}; }}\nadd element inet theirs blocked {{{elements}}}\n"
    )


def tables_of(hub: Machine) -> set[str]:
    """Whether it has `nefia_isolation` depends on the machine, so that is left out."""
    lines = hub.host.run("nft", "list tables").splitlines()
    return {line for line in lines if "nefia_" in line and "nefia_isolation" not in line}


def assert_outlasts_load(vpn: IdleClients, ranges: int = 60_000) -> None:
    """While another program loads a large set, the leader keeps its lease and its services.

    This blocks nftables in every network namespace, so nothing else may run on the machine.
    """
    hub = vpn.site.serving()
    term, began = hub.status()["term"], time.time()
    at_leisure(lambda: tables_of(hub) == TABLES, "the hub has its tables")
    file = hub.directory / "blocklist.nft"
    for head in ("", "flush ruleset\n"):
        file.write_text(head + blocklist(ranges))
        vpn.capture.packets().clear()
        started = time.time()
        with hub.host.start("nft", "-f", str(file)) as loading:
            waited = longest_commit(hub, loading)
        assert loading.returncode == 0, "nft has refused the set"
        took = time.time() - started
        at_leisure(lambda: tables_of(hub) == TABLES, "its tables are back")
        time.sleep(1)
        gap = longest_gap([started, *(each.at for each in vpn.capture.packets()), time.time()])
        print(
            f"{ranges} ranges{' after a flush' * bool(head)} took {took:.1f} s, a commit waited "
            f"{waited:.1f} s, and the tunnels were silent for at most {gap:.2f} s"
        )
    asked, status = time.time(), hub.status()
    assert (status["term"], status["is_leader"]) == (term, True), "the load has deposed it"
    for each in status["services"]:
        assert (each["state"], each["failures"]) == ("running", 0), each
        assert asked - each["since_ms"] / 1000 < began, each
        assert each["detail"].get("lease_in_kernel", True), each


def longest_commit(hub: Machine, loading) -> float:
    """Return how long a small commit had to wait at most, which a renewal would have waited too."""
    longest, deadline = 0.0, time.monotonic() + LOAD_SECONDS
    while loading.poll() is None and (began := time.monotonic()) < deadline:
        with hub.host.start("nft", "add table inet probe; delete table inet probe") as probe:
            probe.wait()
        longest = max(longest, time.monotonic() - began)
        time.sleep(0.1)
    return longest
