"""A gateway in network namespaces, beside the rules that firewalls write.

`tests.trials.firewalls` runs the firewalls themselves.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from nefia.hub.gateway.keeper import RECHECK_SECONDS
from tests import ROOT
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import needs
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import MASQUERADE, Network, needs_wireguard
from tests.waiting import SLOWDOWN, until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs_wireguard,
    needs("iptables-nft", "iptables-legacy"),
]

SERVER = "10.231.8.22"
FORMER_HOOKS = (ROOT / "fixtures/config/nat-hooks-0.2.0.txt").read_text()
CLOSED = "table inet own { chain forward { type filter hook forward priority 0; policy drop; }; }"
HIDDEN = """table inet own {
    chain strict { drop; }
    chain forward { type filter hook forward priority 0; jump strict; }
}"""


class Site:
    """A hub, its client, and a server that has no route into the tunnel."""

    def __init__(self, network: Network, daemon: Daemon) -> None:
        [self.hub], (self.client, server) = network.hubs, network.remotes
        self.daemon, self.file = daemon, network.hub_file
        listen(server)
        self.hub.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        network.bring_up_remotes("10.231.8.1")
        server.run("ip", "link", "delete", "wg0")
        [key] = self.client.run("wg", "show", "wg0", "peers").split()
        self.client.run("wg", "set", "wg0", "peer", key, "allowed-ips", f"10.77.0.0/24,{SERVER}")
        self.client.run("ip", "route", "add", SERVER, "dev", "wg0")

    def configure(self, **settings: object) -> None:
        service = {"name": "wg0", "kind": "wireguard", "config": str(self.file)} | settings
        values = json.loads(self.daemon.config.read_text())
        self.daemon.config.write_text(json.dumps(values | {"services": [service]}))

    def await_server(self, what: str) -> None:
        """The limit is too short for the periodic check to help."""
        until(lambda: connects(self.client, SERVER), what, RECHECK_SECONDS / 2 * SLOWDOWN)

    def warnings(self) -> dict[str, dict]:
        [service] = self.daemon.status()["services"]
        remarks = service.get("detail", {}).get("remarks", ())
        return {each["code"]: each["data"] for each in remarks if each["level"] == "warning"}

    def rules(self) -> str:
        return self.hub.run("sh", "-c", "nft -s list ruleset; iptables-legacy-save | grep ^-; true")


@pytest.fixture
def site(tmp_path) -> Iterator[Site]:
    with Network(tmp_path, hubs=1, with_nat=False) as network:
        prefix = network.hubs[0].prefix
        yield Site(network, Daemon(tmp_path, "node-1", "10.231.8.1:9700", prefix=prefix))


def test_a_gateway_is_kept_in_force_and_removed_exactly(site):
    hub = site.hub
    site.configure(gateway=True)
    with Cluster([site.daemon]).form():
        site.await_server("the gateway works")
        hub.run("nft", "flush", "ruleset")
        site.await_server("the masquerade is back")
        hub.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        site.await_server("forwarding is back")
        for program in ("iptables-nft", "iptables-legacy"):
            hub.run(program, "-P", "FORWARD", "DROP")
            site.await_server(f"{program} admits the tunnel")

        denial = ("FORWARD", "-d", SERVER, "-j", "REJECT")
        hub.run("iptables-nft", "-A", *denial)
        until(lambda: not connects(site.client, SERVER), "the operator's rule comes first")
        hub.run("iptables-nft", "-D", *denial)
        hub.run("iptables-nft", "-A", "FORWARD", "-j", "REJECT")
        site.await_server("a last rule that rejects is a default too")
        assert not site.warnings()

        site.daemon.kill()
        site.configure(gateway=False)
        site.daemon.start()
        until(lambda: "gateway" not in site.rules(), "the next daemon removes it")
        hub.run("nft", "add table inet nefia_gateway/wg0")
        until(lambda: site.daemon.status()["services"][0]["state"] == "running", "the hub runs")
        site.daemon.call("service_restart", name="wg0")
        until(lambda: "gateway" not in site.rules(), "so does a start, after a saved ruleset")
        assert "reject" in site.rules().lower()
        assert hub.run("sysctl", "-n", "net.ipv4.conf.eth0.forwarding") == "1\n"


def test_status_gives_the_command_that_opens_a_chain(site):
    site.configure(gateway=True)
    site.hub.run("nft", CLOSED)
    with Cluster([site.daemon]).form():
        blocked = until(lambda: site.warnings().get("gateway_blocked"), "status warns at once")
        site.hub.run("sh", "-c", blocked["command"])
        site.await_server("the command helps")
        until(lambda: not site.warnings(), "the warning ends")

        site.hub.run("nft", f"delete table inet own; {HIDDEN}")
        dropped = until(
            lambda: connects(site.client, SERVER) or site.warnings().get("gateway_passes_nothing"),
            "status warns of the dropped packets",
        )
        site.hub.run("sh", "-c", dropped["commands"]["the chain inet own forward"])
        site.await_server("the command helps")
        until(lambda: not site.warnings(), "the warning ends")
        assert site.daemon.stop() == 0
    assert "nefia" not in site.rules()


def test_the_hooks_of_a_released_hub_are_watched_and_replaced(site):
    plain = site.file.read_text()
    site.file.write_text(plain.replace("[Peer]", f"{FORMER_HOOKS}[Peer]", 1))
    site.configure()
    with Cluster([site.daemon]).form():
        site.await_server("the hooks work")
        assert not site.warnings()
        site.hub.run("nft", "flush", "ruleset")
        until(lambda: "tunnel_hook_nat_gone" in site.warnings(), "status warns")
        site.hub.run("nft", MASQUERADE)
        until(lambda: not site.warnings(), "the operator's own masquerade will do")
        site.hub.run("nft", "flush", "ruleset")
        site.hub.run(*site.daemon.argv("tunnel", "gateway"))
        assert site.file.read_text() == plain
        site.hub.run("kill", "-HUP", str(site.daemon.pid))
        site.await_server("the setting works")
        until(lambda: not site.warnings(), "the warning ends")
