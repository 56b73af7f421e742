"""Real connections through gateways with conntrackd. `tests.trials.flows` has the long runs."""

from __future__ import annotations

import re
import signal
import socket
from pathlib import Path

import pytest

from nefia.services.conntrack.conntrackd import PORT, TABLE
from tests.end_to_end.gateways import CONNTRACKD, NefiaGateways, needs_conntrackd, signal_all
from tests.lab.daemon import PATIENT
from tests.lab.hosts import socket_on
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]


@needs_conntrackd
def test_connections_survive_by_conntrackd_and_addresses_move_without_it(tmp_path: Path) -> None:
    with NefiaGateways(tmp_path, raft=PATIENT) as site:
        first = site.settle()
        second, third = (first + 1) % 3, (first + 2) % 3
        with site.traffic() as traffic:
            at_leisure(lambda: site.knows(second, traffic), "the standby knows them")
            site.transfer(first, second)
            assert site.holder(but=first) == second
            assert traffic.end() == []
        standby = site.daemons[third]
        at_leisure(lambda: standby.status()["flows"]["received"], "the status counts them")
        assert standby.status()["flows"]["interface"] == "eth2"

        with site.traffic() as traffic:
            at_leisure(lambda: site.knows(third, traffic), "the standby knows them")
            signal_all(site.hosts[third], signal.SIGSTOP, "conntrackd")
            site.transfer(second, third)
            assert site.holder(but=second) == third
            site.cut_power(second)  # Otherwise it keeps forwarding until the announcements arrive.
            assert traffic.end(0.5) == [*traffic.all]
        said = "services start without the flows: conntrackd has not answered"
        at_leisure(lambda: said in str(standby.call("history")), "the history says so")
        for daemon in site.daemons:
            assert daemon.log_text.count("conntrackd_configured") == 1, "a failover restarts none"
        only_the_firewall_keeps_strangers_out(site, first)


def only_the_firewall_keeps_strangers_out(site: NefiaGateways, number: int) -> None:
    host = site.hosts[number]

    def is_heard() -> bool:
        with socket_on(site.client, kind=socket.SOCK_DGRAM) as stranger:
            stranger.sendto(b"nonsense", (f"192.0.2.{number + 1}", PORT))
        return not re.search(r"\s0 Malformed", host.run(*CONNTRACKD, "-s"))

    host.run("nft", "flush", "ruleset")
    at_leisure(lambda: TABLE in host.run("nft", "list", "tables"), "the table is back")
    assert not is_heard()
    site.kill(number)
    host.run("nft", "flush", "ruleset")
    # conntrackd before 1.4.9 listens on all addresses.
    if " 0.0.0.0:3780 " in host.run("ss", "-uln"):
        at_leisure(is_heard, "without it the stranger is heard")
