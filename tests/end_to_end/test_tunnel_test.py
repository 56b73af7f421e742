"""`nefia tunnel test` on real daemons. The table of broken paths has many more faults."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from nefia.hub.answers.watches import POLL_SECONDS
from nefia.hub.gateway import keeper
from tests.end_to_end.vpn import address_service
from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import ADD_SECONDS, needs
from tests.lab.tcp import listen
from tests.lab.tunnels import PORT, VIRTUAL_IP, Network, needs_wireguard, new_pair
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs("setpriv")]

SERVER = "10.231.8.22"
NAME_SERVER = f"""\
import socket
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", 53))
record = bytes.fromhex("c00c 0001 0001 0000003c 0004") + socket.inet_aton("{SERVER}")
while True:
    query, sender = sock.recvfrom(512)
    header = query[:2] + bytes.fromhex("8180 0001 0001 0000 0000")
    sock.sendto(header + query[12:] + record, sender)
"""
QUERY = f"import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'x', ('{SERVER}', 53))"
ROUTE_TO_SERVER = f"""\
link=$(wg show interfaces)
wg set $link peer $(wg show $link peers) allowed-ips 10.77.0.0/24,{SERVER}/32
ip route add {SERVER}/32 dev $link
"""


class Site:
    """Two members, and a server that also resolves every name to itself."""

    def __init__(self, network: Network, daemons: list[Daemon]) -> None:
        hosts = dict(zip(daemons, network.hubs, strict=True))
        until(lambda: any(map(runs_hub, daemons)), "the hub runs")
        self.standby, self.leader = sorted(daemons, key=runs_hub)
        self.hub = hosts[self.leader]
        self.network = network
        self._hosts = hosts
        server = network.remotes[1]
        server.keep(sys.executable, "-c", NAME_SERVER)
        listen(server)
        self.nefia("tunnel", "defaults", "--route", f"{SERVER}/32", "--dns", SERVER)

    def nefia(self, *words: str, before: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
        argv = (*self._hosts[self.standby].prefix, *before, *self.standby.argv(*words))
        return subprocess.run(argv, capture_output=True, text=True, timeout=3 * ADD_SECONDS)

    def test(self, *words: str, code: int, **options) -> dict[str, dict]:
        done = self.nefia("tunnel", "test", "-o", "json", *words, **options)
        assert done.returncode == code, done.stdout + done.stderr
        return {each["step"]: each for each in json.loads(done.stdout)["steps"]}

    def peers_on_link(self) -> list[str]:
        return sorted(self.hub.run("wg", "show", "wg0", "peers").split())


def runs_hub(daemon: Daemon) -> bool:
    return daemon.status()["services"][0]["state"] == "running"


def failed(steps: dict[str, dict]) -> list[str]:
    return [name for name, each in steps.items() if each["result"] == "failed"]


@pytest.fixture
def site(tmp_path) -> Iterator[Site]:
    with Network(tmp_path, hubs=2, with_nat=False) as network:
        service = {"name": "wg0", "kind": "wireguard", "config": str(network.hub_file)}
        service |= {"gateway": True, "endpoint": f"vpn.example.org:{PORT}"}
        daemons = [
            Daemon(tmp_path, f"node-{n}", f"10.231.8.{n}:9700", prefix=host.prefix, raft=PATIENT)
            for n, host in enumerate(network.hubs, 1)
        ]
        for each in daemons:
            values = json.loads(each.config.read_text())
            each.config.write_text(json.dumps(values | {"services": [service]}))
        with Cluster(daemons).form():
            yield Site(network, daemons)


def test_a_working_path_passes_and_leaves_nothing(site):
    site.nefia("tunnel", "log", "keep", "1d")
    on_link = site.peers_on_link()
    listed = site.nefia("tunnel", "list", "--removed").stdout

    steps = site.test("files.example.org:80", code=0)

    passed = [name for name, each in steps.items() if each["result"] == "ok"]
    assert passed == ["hub", "handshake", "dns", "connect", "mtu"]
    assert steps["router"]["result"] == "not tested"
    assert f"1420 bytes go to {SERVER}" in steps["mtu"]["detail"]
    assert site.peers_on_link() == on_link
    assert site.nefia("tunnel", "list", "--removed").stdout == listed
    assert "10.77.0." not in site.nefia("tunnel", "log", "show").stdout

    without_right = ("setpriv", "--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin")
    steps = site.test(code=5, before=without_right)
    assert {each["result"] for each in steps.values()} == {"not tested"}

    drill = site.nefia("drill", "--yes", "-o", "json")
    assert [each["result"] for each in json.loads(drill.stdout)["tunnel_tests"]] == ["ok"]


def test_it_has_the_rights_of_its_device_and_the_advice_helps(site):
    allow = ("tunnel", "access", "allow", "contractors", SERVER, "--port", "80/tcp")
    site.nefia(*allow, "--default", "none")
    added = site.nefia("tunnel", "add", "eve", "--group", "contractors")
    assert f"The file of eve names the name server {SERVER}" in added.stderr
    assert f"The file of eve names the name server {SERVER}" in site.nefia(*allow).stderr

    steps = site.test("eve", f"{SERVER}:80", code=1)
    assert failed(steps) == ["dns"]
    assert steps["connect"]["result"] == "ok"

    advice = steps["dns"]["remedy"].partition("run: nefia ")[2]
    assert "warning" not in site.nefia(*advice.split()).stderr
    site.test("eve", f"{SERVER}:80", code=0)

    site.nefia("tunnel", "disable", "eve")
    assert failed(site.test("eve", code=1)) == ["device"]


def test_it_names_the_step_that_fails(site):
    def break_path(hook: str, rule: str) -> None:
        site.hub.run("nft", "add table inet own; delete table inet own")
        chain = f"type filter hook {hook} priority 0; {rule};"
        site.hub.run("nft", f"table inet own {{ chain broken {{ {chain} }}; }}")

    break_path("forward", "meta length > 1300 drop")
    steps = site.test(f"{SERVER}:80", code=1)
    assert failed(steps) == ["mtu"]
    assert "--mtu 1280" in steps["mtu"]["remedy"]

    break_path("forward", "reject")
    assert failed(site.test(SERVER, code=1)) == ["dns", "connect"]

    break_path("input", f"udp dport {PORT} reject")
    assert failed(site.test(code=1)) == ["handshake"]

    site.nefia("service", "stop", "wg0")
    assert failed(site.test(code=1)) == ["hub"]


def test_it_explains_an_address_that_no_client_reaches(site):
    site.nefia("tunnel", "defaults", "--route", "10.231.8.0/24")
    connect = site.test("10.231.8.1:9700", code=1)["connect"]
    assert "a port of the cluster itself" in connect["detail"]
    for target in ("127.0.0.1:80", "0.0.0.0:80"):
        assert "loopback" in site.test(target, code=1)["connect"]["detail"]


def test_the_advice_changes_the_setting_that_the_device_uses(site):
    def follow(remedy: str) -> None:
        words = shlex.split(remedy.rpartition(": nefia ")[2].replace("SERVER", SERVER))
        assert site.nefia(*words).returncode == 0, remedy

    site.nefia("tunnel", "defaults", "--route", "198.51.100.0/24", "--unset", "dns")
    site.nefia("tunnel", "add", "plain")
    site.nefia("tunnel", "add", "special", "--route", "203.0.113.0/24")
    for device, kept in [("plain", "198.51.100.0/24"), ("special", "203.0.113.0/24")]:
        follow(site.test(device, f"{SERVER}:80", code=1)["connect"]["remedy"])
        site.test(device, f"{SERVER}:80", code=0)
        assert kept in site.nefia("tunnel", "show", device).stdout

    site.nefia("tunnel", "set", "special", "--dns", "10.77.0.1")
    follow(site.test("special", code=1)["dns"]["remedy"])
    assert site.test("special", code=0)["dns"]["result"] == "ok"


def test_a_test_that_passes_shows_and_keeps_the_warnings_about_real_clients(site):
    site.hub.run(
        "nft", "add table inet own { chain cut { type filter hook forward priority 0; }; }"
    )
    site.hub.run("nft", "add rule inet own cut ip saddr 10.77.0.0/25 drop")
    site.network.bring_up_remotes(endpoint=f"10.231.8.{site.network.hubs.index(site.hub) + 1}")
    client = site.network.remotes[0]
    client.run("sh", "-ec", ROUTE_TO_SERVER)

    def is_warned_of() -> bool:
        return any("answers none" in each for each in site.leader.status().get("warnings", ()))

    until(lambda: client.run(sys.executable, "-c", QUERY) or is_warned_of(), "status warns")
    done = site.nefia("tunnel", "test", "-o", "json", f"{SERVER}:80")
    assert done.returncode == 0, done.stdout + done.stderr
    assert any("answers none" in each for each in json.loads(done.stdout)["warnings"])
    time.sleep(2 * POLL_SECONDS)
    assert is_warned_of()


def test_a_test_neither_raises_nor_ends_the_warning_that_a_gateway_passes_nothing(site):
    def is_warned_of() -> bool:
        remarks = site.leader.status()["services"][0].get("detail", {}).get("remarks", ())
        return any(each["code"] == "gateway_passes_nothing" for each in remarks)

    def drop_from(network: str) -> None:
        site.hub.run(
            "nft", f"flush chain inet own cut; add rule inet own cut ip saddr {network} drop"
        )

    site.hub.run("nft", "table inet own { chain cut { type filter hook forward priority 0; }; }")
    drop_from("10.77.0.0/24")
    assert "connect" in failed(site.test(f"{SERVER}:80", code=1))
    time.sleep(2 * keeper.POLL_SECONDS)
    assert not is_warned_of()

    drop_from("10.77.0.0/25")  # The test has the highest address.
    site.network.bring_up_remotes(endpoint=f"10.231.8.{site.network.hubs.index(site.hub) + 1}")
    client = site.network.remotes[0]
    client.run("sh", "-ec", ROUTE_TO_SERVER)
    until(lambda: client.run(sys.executable, "-c", QUERY) or is_warned_of(), "status warns")
    site.test(f"{SERVER}:80", code=0)
    time.sleep(2 * keeper.POLL_SECONDS)
    assert is_warned_of()


def test_on_the_leader_of_a_full_tunnel_with_ipv6_an_import_ends_with_it(tmp_path):
    with Network(tmp_path, hubs=1, with_nat=False) as network:
        [host] = network.hubs
        file = network.hub_file
        file.write_text(file.read_text().replace("10.77.0.1/24", "10.77.0.1/24, fd77::1/64"))
        tunnel = {"name": "wg0", "kind": "wireguard", "config": str(file), "source": VIRTUAL_IP}
        services = [address_service("address", f"{VIRTUAL_IP}/24"), tunnel]
        daemon = Daemon(tmp_path, "node-1", "10.231.8.1:9700", prefix=host.prefix, raft=PATIENT)
        values = json.loads(daemon.config.read_text())
        daemon.config.write_text(json.dumps(values | {"services": services}))
        listen(host)
        with Cluster([daemon]).form():
            until(lambda: daemon.status()["services"][1]["state"] == "running", "the hub runs")
            host.run(*daemon.argv("tunnel", "defaults", "--route", "0.0.0.0/0,::/0"))
            said = host.run(*daemon.argv("tunnel", "test", "[fd77::1]:80"))
            assert f"The hub answers at {VIRTUAL_IP}:{PORT}." in said
            assert "[fd77::1]:80 accepts a connection." in said
            assert "1420 bytes go to fd77::1 and back." in said

            # The name server was a container on the old hub's machine.
            host.run(*daemon.argv("tunnel", "defaults", "--dns", "10.42.42.43"))
            old = tmp_path / "old.conf"
            old.write_text(f"[Peer]\nPublicKey = {new_pair().public}\nAllowedIPs = 10.77.0.50\n")
            imported = daemon.execute([*host.prefix, *daemon.argv("tunnel", "import", str(old))])
            assert imported.returncode == 0
            assert "FAILED      The name server 10.42.42.43" in imported.stderr
            assert not host.run("sh", "-c", "ls /run/wireguard | grep nefia", check=False)
