"""Real connections through gateways with conntrackd. A trial has the long runs.

This site has no client, since the test delays a start on purpose by freezing conntrackd.
"""

import re
import signal
import socket
from pathlib import Path

import pytest

from nefia.services.conntrack.conntrackd import PORT, TABLE
from tests.lab.conversations import lost_among
from tests.lab.gateways import CONNTRACKD, Gateways, await_conntrackd, gateway_site
from tests.lab.hosts import TOOLS, Host, needs, socket_on
from tests.lab.machines.base import Machine
from tests.lab.moves import Moves
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]


def await_entries(standby: Machine, client: Host) -> None:
    """Wait until another gateway has synchronized all the client's connections to this one."""
    ports = re.findall(r"192.0.2.100:(\d+)", client.run("ss", "-Htn", "state", "established"))
    assert ports

    def knows_them() -> bool:
        lines = standby.host.run(*CONNTRACKD, "-e", check=False).splitlines()
        words = {word for line in lines if "ESTABLISHED" in line for word in line.split()}
        return all(f"sport={port}" in words for port in ports)

    at_leisure(knows_them, "the standby knows the connections")


@needs(*TOOLS, "conntrackd")
def test_connections_survive_by_conntrackd_and_addresses_move_without_it(workdir: Path) -> None:
    with gateway_site(workdir) as site:
        gateways = Gateways(site)
        site.form(*gateways.services())
        site.settle()
        await_conntrackd(site)
        moves = Moves(site)
        second, third, first = moves.in_turn()
        with gateways.traffic() as traffic:
            await_entries(second, gateways.client)
            assert moves.switch_over() is second
            assert lost_among(traffic) == {}
        at_leisure(lambda: third.status()["flows"]["received"], "the status counts them")
        assert third.status()["flows"]["interface"] == "eth2"

        with gateways.traffic() as traffic:
            await_entries(third, gateways.client)
            third.host.signal_all(signal.SIGSTOP, "conntrackd")
            assert moves.switch_over() is third
            second.switch_off()  # Otherwise it keeps forwarding until the announcements arrive.
            assert lost_among(traffic, 0.5).keys() == traffic.keys()
        said = "services start without the flows: conntrackd has not answered"
        at_leisure(lambda: said in str(third.call("history")), "the history says so")
        for machine in site.machines:
            assert machine.log_text.count("conntrackd_configured") == 1, "a failover restarts none"
        only_the_firewall_keeps_strangers_out(first, gateways.client)


def only_the_firewall_keeps_strangers_out(gateway: Machine, outside: Host) -> None:
    host = gateway.host

    def is_heard() -> bool:
        with socket_on(outside, kind=socket.SOCK_DGRAM) as stranger:
            stranger.sendto(b"nonsense", (gateway.ip, PORT))
        return not re.search(r"\s0 Malformed", host.run(*CONNTRACKD, "-s"))

    host.run("nft", "flush", "ruleset")
    at_leisure(lambda: TABLE in host.run("nft", "list", "tables"), "the table is back")
    assert not is_heard()
    gateway.kill()
    host.run("nft", "flush", "ruleset")
    # conntrackd before 1.4.9 listens on all addresses.
    if " 0.0.0.0:3780 " in host.run("ss", "-uln"):
        at_leisure(is_heard, "without it the stranger is heard")
