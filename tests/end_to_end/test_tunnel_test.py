"""`nefia tunnel test` on real daemons. The table of broken paths has many more faults."""

import json
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from nefia.hub.answers.watches import POLL_SECONDS
from nefia.hub.gateway import keeper
from tests.lab.hosts import needs
from tests.lab.laptops import Tunnel
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.tcp import listen
from tests.lab.tunnels import FAMILIES, PORT, needs_wireguard, new_pair
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs("setpriv")]

SERVER = "192.0.2.22"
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


class Members:
    """Two members, and a server that also resolves every name to itself."""

    def __init__(self, site: Site) -> None:
        tunnel = Tunnel(site.directory)
        self.laptop = tunnel.add_laptop(site.add_host(21))
        self.leader = site.form(tunnel.service(gateway=True, endpoint=f"vpn.example.org:{PORT}"))
        [self.standby] = site.others(self.leader)
        self.hub = self.leader.host
        server = site.add_host(22)
        server.keep(sys.executable, "-c", NAME_SERVER)
        listen(server)
        self.nefia("tunnel", "defaults", "--route", f"{SERVER}/32", "--dns", SERVER)

    def nefia(self, *words: str, before: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
        return self.standby.run(*before, *self.standby.argv_of(None, *words), check=False)

    def test(self, *words: str, code: int, **options) -> dict[str, dict]:
        done = self.nefia("tunnel", "test", "-o", "json", *words, **options)
        assert done.returncode == code, done.stdout + done.stderr
        return {each["step"]: each for each in json.loads(done.stdout)["steps"]}

    def peers_on_link(self) -> list[str]:
        return sorted(self.hub.run("wg", "show", "wg0", "peers").split())


def failed(steps: dict[str, dict]) -> list[str]:
    return [name for name, each in steps.items() if each["result"] == "failed"]


@pytest.fixture
def members(workdir) -> Iterator[Members]:
    with Site(workdir, count=2) as site:
        yield Members(site)


def test_a_working_path_passes_and_leaves_nothing(members):
    members.nefia("tunnel", "log", "keep", "1d")
    on_link = members.peers_on_link()
    listed = members.nefia("tunnel", "list", "--removed").stdout

    steps = members.test("files.example.org:80", code=0)

    passed = [name for name, each in steps.items() if each["result"] == "ok"]
    assert passed == ["hub", "handshake", "dns", "connect", "mtu"]
    assert steps["router"]["result"] == "not tested"
    assert f"1420 bytes go to {SERVER}" in steps["mtu"]["detail"]
    assert members.peers_on_link() == on_link
    assert members.nefia("tunnel", "list", "--removed").stdout == listed
    assert "10.77.0." not in members.nefia("tunnel", "log", "show").stdout

    without_right = ("setpriv", "--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin")
    steps = members.test(code=5, before=without_right)
    assert {each["result"] for each in steps.values()} == {"not tested"}

    drill = members.nefia("drill", "--yes", "-o", "json")
    assert [each["result"] for each in json.loads(drill.stdout)["tunnel_tests"]] == ["ok"]


def test_it_has_the_rights_of_its_device_and_the_advice_helps(members):
    allow = ("tunnel", "access", "allow", "contractors", SERVER, "--port", "80/tcp")
    members.nefia(*allow, "--default", "none")
    added = members.nefia("tunnel", "add", "eve", "--group", "contractors")
    assert f"The file of eve names the name server {SERVER}" in added.stderr
    assert f"The file of eve names the name server {SERVER}" in members.nefia(*allow).stderr

    steps = members.test("eve", f"{SERVER}:80", code=1)
    assert failed(steps) == ["dns"]
    assert steps["connect"]["result"] == "ok"

    advice = steps["dns"]["remedy"].partition("run: nefia ")[2]
    assert "warning" not in members.nefia(*advice.split()).stderr
    members.test("eve", f"{SERVER}:80", code=0)

    members.nefia("tunnel", "disable", "eve")
    assert failed(members.test("eve", code=1)) == ["device"]


def test_it_names_the_step_that_fails(members):
    def break_path(hook: str, rule: str) -> None:
        members.hub.run("nft", "add table inet own; delete table inet own")
        chain = f"type filter hook {hook} priority 0; {rule};"
        members.hub.run("nft", f"table inet own {{ chain broken {{ {chain} }}; }}")

    break_path("forward", "meta length > 1300 drop")
    steps = members.test(f"{SERVER}:80", code=1)
    assert failed(steps) == ["mtu"]
    assert "--mtu 1280" in steps["mtu"]["remedy"]

    break_path("forward", "reject")
    assert failed(members.test(SERVER, code=1)) == ["dns", "connect"]

    break_path("input", f"udp dport {PORT} reject")
    assert failed(members.test(code=1)) == ["handshake"]

    members.nefia("service", "stop", "wg0")
    assert failed(members.test(code=1)) == ["hub"]


def test_it_explains_an_address_that_no_client_reaches(members):
    members.nefia("tunnel", "defaults", "--route", "192.0.2.0/24")
    connect = members.test("192.0.2.1:9700", code=1)["connect"]
    assert "a port of the cluster itself" in connect["detail"]
    for target in ("127.0.0.1:80", "0.0.0.0:80"):
        assert "loopback" in members.test(target, code=1)["connect"]["detail"]


def test_the_advice_changes_the_setting_that_the_device_uses(members):
    def follow(remedy: str) -> None:
        words = shlex.split(remedy.rpartition(": nefia ")[2].replace("SERVER", SERVER))
        assert members.nefia(*words).returncode == 0, remedy

    members.nefia("tunnel", "defaults", "--route", "198.51.100.0/24", "--unset", "dns")
    members.nefia("tunnel", "add", "plain")
    members.nefia("tunnel", "add", "special", "--route", "203.0.113.0/24")
    for device, kept in [("plain", "198.51.100.0/24"), ("special", "203.0.113.0/24")]:
        follow(members.test(device, f"{SERVER}:80", code=1)["connect"]["remedy"])
        members.test(device, f"{SERVER}:80", code=0)
        assert kept in members.nefia("tunnel", "show", device).stdout

    members.nefia("tunnel", "set", "special", "--dns", "10.77.0.1")
    follow(members.test("special", code=1)["dns"]["remedy"])
    assert members.test("special", code=0)["dns"]["result"] == "ok"


def test_a_test_that_passes_shows_and_keeps_the_warnings_about_real_clients(members):
    members.hub.run(
        "nft", "add table inet own { chain cut { type filter hook forward priority 0; }; }"
    )
    members.hub.run("nft", "add rule inet own cut ip saddr 10.77.0.0/25 drop")
    members.laptop.connect(SERVER, endpoint=members.leader.ip, keepalive=25)
    client = members.laptop.host

    def is_warned_of() -> bool:
        return any("answers none" in each for each in members.leader.status().get("warnings", ()))

    until(lambda: client.run(sys.executable, "-c", QUERY) or is_warned_of(), "status warns")
    done = members.nefia("tunnel", "test", "-o", "json", f"{SERVER}:80")
    assert done.returncode == 0, done.stdout + done.stderr
    assert any("answers none" in each for each in json.loads(done.stdout)["warnings"])
    time.sleep(2 * POLL_SECONDS)
    assert is_warned_of()


def test_a_test_neither_raises_nor_ends_the_warning_that_a_gateway_passes_nothing(members):
    def is_warned_of() -> bool:
        remarks = members.leader.status()["services"][0].get("detail", {}).get("remarks", ())
        return any(each["code"] == "gateway_passes_nothing" for each in remarks)

    def drop_from(network: str) -> None:
        members.hub.run(
            "nft", f"flush chain inet own cut; add rule inet own cut ip saddr {network} drop"
        )

    members.hub.run("nft", "table inet own { chain cut { type filter hook forward priority 0; }; }")
    drop_from("10.77.0.0/24")
    assert "connect" in failed(members.test(f"{SERVER}:80", code=1))
    time.sleep(2 * keeper.POLL_SECONDS)
    assert not is_warned_of()

    drop_from("10.77.0.0/25")  # The test has the highest address.
    members.laptop.connect(SERVER, endpoint=members.leader.ip, keepalive=25)
    client = members.laptop.host
    until(lambda: client.run(sys.executable, "-c", QUERY) or is_warned_of(), "status warns")
    members.test(f"{SERVER}:80", code=0)
    time.sleep(2 * keeper.POLL_SECONDS)
    assert is_warned_of()


def test_on_the_leader_of_a_full_tunnel_with_ipv6_an_import_ends_with_it(workdir):
    with Site(workdir, count=1) as site:
        daemon = site.form(virtual_ip(), Tunnel(workdir, FAMILIES).service(source=VIRTUAL_IP))
        listen(daemon.host)
        daemon.ok("tunnel", "defaults", "--route", "0.0.0.0/0,::/0")
        said = daemon.ok("tunnel", "test", "[fd77::1]:80")
        assert f"The hub answers at {VIRTUAL_IP}:{PORT}." in said
        assert "[fd77::1]:80 accepts a connection." in said
        assert "1420 bytes go to fd77::1 and back." in said

        # The name server was a container on the old hub's machine.
        daemon.ok("tunnel", "defaults", "--dns", "10.42.42.43")
        old = workdir / "old.conf"
        old.write_text(f"[Peer]\nPublicKey = {new_pair().public}\nAllowedIPs = 10.77.0.50\n")
        imported = daemon.cli("tunnel", "import", str(old))
        assert imported.returncode == 0
        assert "FAILED      The name server 10.42.42.43" in imported.stderr
        assert not daemon.host.run("sh", "-c", "ls /run/wireguard | grep nefia", check=False)
