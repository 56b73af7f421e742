"""`nefia tunnel` on real daemons and real WireGuard, with the leader killed at the answer."""

import re
import signal
import time

import pytest

from nefia.base.errors import EXIT_DEGRADED
from tests.lab import faults
from tests.lab.machines.namespace import namespaces
from tests.lab.remotes import FIRST_REMOTE, Remotes
from tests.lab.site import Site
from tests.lab.tunnels import (
    HUB_IN_TUNNEL,
    Ping,
    absent_peers,
    needs_wireguard,
    new_pair,
    reaches,
    write_tunnel,
)
from tests.waiting import until

pytestmark = needs_wireguard

AIM_SECONDS = 2.0
IMPORT_SECONDS = 1200.0


@pytest.fixture
def office(workdir, timeouts):
    with Site(workdir, namespaces(raft=timeouts)) as site:
        yield Remotes(site).form()


@pytest.fixture
def rounds(sized):
    return range(sized(1, 5, 20))


@pytest.mark.parametrize("is_eager", [False, True], ids=["waiting", "eager"])
def test_an_added_laptop_reaches_the_next_hub(office: Remotes, rounds, is_eager):
    """An eager laptop's first handshake may find no hub, and WireGuard waits 5 s for the next."""
    site = office.site
    file = str(office.laptop_file)
    for _ in rounds:
        killed = office.kill_at_answer("add", "laptop", "--preshared-key", "--output", file)
        if not is_eager:
            site.serving()
        office.laptop.run("wg-quick", "up", file)
        hub = site.serving()
        until(lambda: reaches(office.laptop), "the laptop has its tunnel")
        if not is_eager:
            assert hub.status()["services"][-1]["since_ms"] / 1000 <= AIM_SECONDS
        killed.start()
        office.laptop.run("wg-quick", "down", file)
        office.laptop_file.unlink()
        site.cluster.wait_healthy().call("tunnel_remove", name="laptop")


def test_a_removed_peer_gets_no_reply_from_any_later_hub(office: Remotes, rounds):
    """It pings continuously, and starts a handshake with each new hub."""
    site = office.site
    removed, other, _ = office.peers
    settings = site.directory / "settings"
    settings.write_text(removed.host.run("wg", "showconf", "wg0"))

    def try_next_hub():
        site.serving()
        removed.host.run("wg", "setconf", "wg0", str(settings))
        until(lambda: reaches(other.host), "another host reaches the hub")
        assert removed.keys.public not in office.peers_as_set()

    killed = office.kill_at_answer("remove", f"peer-{FIRST_REMOTE}")
    ping = Ping(removed.host)
    try_next_hub()
    killed.start()
    for _ in rounds[1:]:
        with faults.kill(site.cluster.wait_healthy()):
            try_next_hub()
    site.cluster.wait_healthy()
    assert ping.end() == []


def test_additions_disturb_none_of_many_peers(office: Remotes, rounds, sized):
    """Two of the peers are real and keep pinging. The hub's settings for the rest are compared."""
    site = office.site
    many = absent_peers(sized(50, 1000))
    file = write_tunnel(site.directory / "many", {}, *many)
    office.tunnel("import", str(file), timeout=IMPORT_SECONDS)
    before = office.peers_as_set()
    assert len(before) > len(many)

    pings = [host.start("ping", "-ni0.01", HUB_IN_TUNNEL) for host in office.hosts[1:]]
    for number in rounds:
        new = {"name": f"new-{number}", "public_key": new_pair().public}
        assert office.follower().call("tunnel_add", forward=True, **new)["in_effect"]
    after = office.peers_as_set()
    assert len(after) == len(before) + len(rounds)
    assert {key: after[key] for key in before} == before
    for ping in pings:
        ping.send_signal(signal.SIGINT)
        answered = sorted(map(int, re.findall(r"icmp_seq=(\d+) ttl", ping.communicate()[0])))
        assert answered == list(range(1, answered[-1] + 1)), "a ping was lost"

    with faults.kill(site.leader()):
        site.serving()
        office.await_replies()
        time.sleep(0.5)
        assert office.peers_as_set().keys() == after.keys()


def test_an_expiry_and_an_edit_of_the_leaders_file_are_noticed_unasked(office: Remotes):
    follower = office.follower()
    office.tunnel("add", "guest", "--expires", "5s")
    guest = follower.call("tunnel_list", forward=True)["peers"][0]
    assert guest["public_key"] in office.peers_as_set()
    until(lambda: guest["public_key"] not in office.peers_as_set(), "it has expired")
    assert "guest" in office.tunnel("list")

    file = str(office.hub_file)
    edited = office.site.directory / "edited"
    edited.write_text(office.hub_file.read_text() + "# edited\n")
    office.hub().run("mount", "--bind", str(edited), file)  # It has its own mount namespace.
    until(lambda: file in follower.status().get("warning", ""), "the file is named", 30)
    assert follower.cli("cluster", "status", "--check").returncode == EXIT_DEGRADED
