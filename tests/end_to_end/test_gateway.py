"""A gateway in network namespaces, beside the rules that firewalls write.

tests/trials/test_firewalls.py runs the firewalls themselves.
"""

from collections.abc import Iterator

import pytest

from nefia.hub.gateway.keeper import RECHECK_SECONDS
from tests import ROOT
from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import MASQUERADE, needs_wireguard
from tests.waiting import SLOWDOWN, until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs_wireguard,
    needs("iptables-nft", "iptables-legacy"),
]

SERVER = "192.0.2.22"
FORMER_HOOKS = (ROOT / "fixtures/config/nat-hooks-0.2.0.txt").read_text()
CLOSED = "table inet own { chain forward { type filter hook forward priority 0; policy drop; }; }"
HIDDEN = """table inet own {
    chain strict { drop; }
    chain forward { type filter hook forward priority 0; jump strict; }
}"""


class Gateway:
    """A hub, its client, and a server that has no route into the tunnel."""

    def __init__(self, site: Site) -> None:
        [self.daemon] = site.machines
        self.hub = self.daemon.host
        self.hub.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        self.client = site.add_host(21)
        listen(site.add_host(22))
        self.tunnel = Tunnel(site.directory)
        self._laptop = self.tunnel.add_laptop(self.client)
        self._site = site

    def form(self, **settings: object) -> None:
        self._site.form(self.tunnel.service(**settings))
        self._laptop.connect(SERVER, endpoint=self.daemon.ip, keepalive=25)

    def await_server(self, what: str) -> None:
        """The limit is too short for the periodic check to help."""
        until(lambda: connects(self.client, SERVER), what, RECHECK_SECONDS / 2 * SLOWDOWN)

    def warnings(self) -> dict[str, dict]:
        [service] = self.daemon.status()["services"]
        remarks = service.get("detail", {}).get("remarks", ())
        return {each["code"]: each["data"] for each in remarks if each["level"] == "warning"}

    def rules(self) -> str:
        """The table that limits forwarding is left out, since it stays with forwarding."""
        tables = "nft -s list ruleset | sed '/^table inet nefia_isolation/,/^}/d'"
        return self.hub.run("sh", "-c", f"{tables}; iptables-legacy-save | grep ^-; true")


@pytest.fixture
def gateway(workdir) -> Iterator[Gateway]:
    with Site(workdir, namespaces(raft={}), count=1) as site:
        yield Gateway(site)


def test_a_gateway_is_kept_in_force_and_removed_exactly(gateway):
    hub = gateway.hub
    gateway.form(gateway=True)
    gateway.await_server("the gateway works")
    hub.run("nft", "flush", "ruleset")
    gateway.await_server("the masquerade is back")
    hub.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
    gateway.await_server("forwarding is back")
    for program in ("iptables-nft", "iptables-legacy"):
        hub.run(program, "-P", "FORWARD", "DROP")
        gateway.await_server(f"{program} admits the tunnel")

    denial = ("FORWARD", "-d", SERVER, "-j", "REJECT")
    hub.run("iptables-nft", "-A", *denial)
    until(lambda: not connects(gateway.client, SERVER), "the operator's rule comes first")
    hub.run("iptables-nft", "-D", *denial)
    hub.run("iptables-nft", "-A", "FORWARD", "-j", "REJECT")
    gateway.await_server("a last rule that rejects is a default too")
    assert not gateway.warnings()

    with faults.kill(gateway.daemon):
        gateway.daemon.configure(services=[gateway.tunnel.service(gateway=False)])
    until(lambda: "gateway" not in gateway.rules(), "the next daemon removes it")
    hub.run("nft", "add table inet nefia_gateway/wg0")
    until(gateway.daemon.runs_services, "the hub runs")
    gateway.daemon.call("service_restart", name="wg0")
    until(lambda: "gateway" not in gateway.rules(), "so does a start, after a saved ruleset")
    assert "reject" in gateway.rules().lower()
    assert hub.run("sysctl", "-n", "net.ipv4.conf.eth0.forwarding") == "1\n"


def test_status_gives_the_command_that_opens_a_chain(gateway):
    gateway.hub.run("nft", CLOSED)
    gateway.form(gateway=True)
    blocked = until(lambda: gateway.warnings().get("gateway_blocked"), "status warns at once")
    gateway.hub.run("sh", "-c", blocked["command"])
    gateway.await_server("the command helps")
    until(lambda: not gateway.warnings(), "the warning ends")

    gateway.hub.run("nft", f"delete table inet own; {HIDDEN}")
    dropped = until(
        lambda: (
            connects(gateway.client, SERVER) or gateway.warnings().get("gateway_passes_nothing")
        ),
        "status warns of the dropped packets",
    )
    gateway.hub.run("sh", "-c", dropped["commands"]["the chain inet own forward"])
    gateway.await_server("the command helps")
    until(lambda: not gateway.warnings(), "the warning ends")
    assert gateway.daemon.stop() == 0
    assert "nefia" not in gateway.rules()


def test_a_node_on_which_the_hub_does_not_run_names_its_closed_chain(gateway):
    def notices():
        remarks = gateway.daemon.status()["remarks"]
        return [each["data"] for each in remarks if each["code"] == "gateway_would_be_blocked"]

    gateway.hub.run("nft", CLOSED)
    gateway.form(gateway=True)
    until(lambda: gateway.warnings().get("gateway_blocked"), "the running hub has the warning")
    assert notices() == []
    gateway.daemon.call("service_stop", name="wg0")
    [blocked] = until(notices, "the notice takes its place")
    assert blocked["firewall"] == "the chain inet own forward"


def test_the_hooks_of_a_released_hub_are_watched_and_replaced(gateway):
    plain = gateway.tunnel.file.read_text()
    gateway.tunnel.file.write_text(plain.replace("[Peer]", f"{FORMER_HOOKS}[Peer]", 1))
    gateway.form()
    gateway.await_server("the hooks work")
    assert not gateway.warnings()
    gateway.hub.run("nft", "flush", "ruleset")
    until(lambda: "tunnel_hook_nat_gone" in gateway.warnings(), "status warns")
    gateway.hub.run("nft", MASQUERADE)
    until(lambda: not gateway.warnings(), "the operator's own masquerade will do")
    gateway.hub.run("nft", "flush", "ruleset")
    gateway.daemon.ok("tunnel", "gateway")
    assert gateway.tunnel.file.read_text() == plain
    gateway.hub.run("kill", "-HUP", str(gateway.daemon.pid))
    gateway.await_server("the setting works")
    until(lambda: not gateway.warnings(), "the warning ends")
