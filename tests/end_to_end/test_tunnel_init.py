"""Sets up a gateway from scratch with the commands alone, and a hook that sets a preshared key."""

import json
import signal

import pytest
from ruamel.yaml import YAML

from nefia.tls.tunnel_keys import new_preshared_key
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]

FORWARDING = (
    "cat",
    "/proc/sys/net/ipv4/conf/eth0/forwarding",
    "/proc/sys/net/ipv6/conf/all/forwarding",
)
ISOLATION = "table inet nefia_isolation/ipv{}\n"
"""It stays as long as forwarding does."""


@pytest.fixture
def site(workdir):
    with Site(workdir, namespaces(raft={}), count=1) as opened:
        yield opened


def test_a_gateway_from_scratch(site, tmp_path):
    [daemon] = site.machines
    hub = daemon.host
    client = site.add_host(21)
    server = site.add_host(22)
    hub.run("sysctl", "-qw", "net.ipv4.ip_forward=0", "net.ipv6.conf.all.forwarding=0")
    file, laptop = tmp_path / "wg0.conf", tmp_path / "laptop.conf"

    def listed():
        [peer] = daemon.call("tunnel_list")["peers"]
        return peer

    where = ("--virtual-ip", f"{VIRTUAL_IP}/24", "--directory", str(tmp_path))
    daemon.ok("tunnel", "init", "--nat", "--network", "10.77.0.0/24,fd77::/64", *where)
    site.form()
    daemon.ok("tunnel", "add", "Jürgen", "--route", "192.0.2.22", "--output", str(laptop))
    client.run("wg-quick", "up", str(laptop))
    # The server has no route back into the tunnel.
    until(lambda: reaches(client, "192.0.2.22"), "the client is masqueraded")
    assert "10.77.0" not in server.run("ip", "route")
    assert reaches(client, "fd77::1")

    hub.run("ip", "address", "delete", "10.77.0.1/24", "dev", "wg0")
    until(lambda: reaches(client), "the hub's address is back")
    until(lambda: listed()["latest_handshake"], "the handshake is noticed")

    daemon.ok("tunnel", "disable", "Jürgen")
    assert not reaches(client)
    secret, key = tmp_path / "secret", listed()["public_key"]
    secret.write_text(new_preshared_key())
    with file.open("a") as more:
        more.write(f"PostUp = wg set %i peer {key} preshared-key {secret}\n")
    daemon.ok("service", "restart", "wg0")
    site.serving()
    assert key not in hub.run("wg", "show", "wg0", "peers")
    peer = listed()
    assert (peer["state"], peer["has_preshared_key"]) == ("disabled", True)
    assert peer["latest_handshake"], "of the hub before"

    hub_key = hub.run("wg", "show", "wg0", "public-key").strip()
    client.run("wg", "set", "laptop", "peer", hub_key, "preshared-key", str(secret))
    daemon.ok("tunnel", "enable", "Jürgen")
    until(lambda: reaches(client), "the hub calls it with the hook's key")
    assert secret.read_text() in hub.run("wg", "show", "wg0", "preshared-keys")
    history = json.dumps(daemon.call("history"), ensure_ascii=False)
    assert "Jürgen of wg0 is enabled" in history
    assert daemon.stop() == 0
    assert hub.run(*FORWARDING).split() == ["1", "1"]
    assert hub.run("cat", "/proc/sys/net/ipv6/conf/eth0/accept_ra") == "2\n"
    assert hub.run("nft", "list", "tables") == ISOLATION.format(4) + ISOLATION.format(6)


def test_a_reload_brings_the_first_tunnel(site, tmp_path):
    """The daemon has started without the hub's code."""
    [daemon] = site.machines
    client = site.add_host(21)
    laptop = tmp_path / "laptop.conf"
    site.form()
    daemon.ok("tunnel", "init", "--virtual-ip", f"{VIRTUAL_IP}/24", "--directory", str(tmp_path))
    daemon.process.send_signal(signal.SIGHUP)
    until(lambda: "configuration_reloaded" in daemon.log_text, "the file is reloaded")
    site.serving()
    daemon.ok("tunnel", "add", "laptop", "--output", str(laptop))
    client.run("wg-quick", "up", str(laptop))
    until(lambda: reaches(client), "the client reaches the hub")
    assert daemon.stop() == 0


def test_a_tunnel_that_is_not_configured_any_more_is_cleaned_up(site, tmp_path):
    """The daemon and the guard are killed, and the tunnel leaves nefia.yaml before they return."""
    [daemon] = site.machines
    host = daemon.host
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
    where = ("--endpoint", "192.0.2.10:51820", "--directory", str(tmp_path))
    daemon.ok("tunnel", "init", "--nat", *where)
    with (tmp_path / "wg0.conf").open("a") as file:
        file.write("PostUp = nft add table own\nPostDown = nft delete table own\n")
    site.form()
    until(lambda: "nefia_answers" in host.run("nft", "list", "tables"), "its last table is made")
    for number in (signal.SIGSTOP, signal.SIGKILL):
        host.signal_all(number)
    daemon.kill()
    assert "masquerade" in host.run("nft", "list", "ruleset")
    values = YAML(typ="safe", pure=True).load(daemon.config)
    values["services"] = [{"name": "other", "kind": "hook"}]
    daemon.config.write_text(json.dumps(values))
    daemon.start()
    until(lambda: host.run("nft", "list", "tables") == ISOLATION.format(4), "its rules are gone")
    assert host.run("cat", "/proc/sys/net/ipv4/conf/default/forwarding") == "1\n"
    daemon.stop()


def test_a_removed_key_that_a_hook_adds_opens_no_connection(site, tmp_path):
    """The hook adds the peer, pings it, and waits while the test tries with and without the
    rule.
    """
    [daemon] = site.machines
    hub = daemon.host
    client = site.add_host(21)
    tunnel = Tunnel(tmp_path)
    laptop = tunnel.add_laptop(client)
    key = laptop.keys.public
    laptop.connect(endpoint=daemon.ip, keepalive=25)
    port = client.run("wg", "show", "wg0", "listen-port").strip()
    site.form(tunnel.service(start_timeout="1m"))
    daemon.call("tunnel_remove", name=key)
    daemon.call("service_stop", name="wg0")
    waits = tmp_path / "waits"
    hook = (
        f"wg set %i peer {key} allowed-ips 10.77.0.11 endpoint 192.0.2.21:{port}; "
        f"ping -c1 -W9 10.77.0.11; touch {waits}; while [ -e {waits} ]; do sleep 0.05; done"
    )
    with tunnel.file.open("a") as file:
        file.write(f"[Interface]\nPostUp = {hook}\n")
    daemon.ask("service_start", name="wg0")
    until(waits.exists, "the hook has had its reply")
    assert not reaches(client)
    hub.run("nft", "flush", "chain", "inet", "nefia_wg0", "starting")
    until(lambda: reaches(client), "it would get in without the rule")
    waits.unlink()
    site.serving()
    assert key not in hub.run("wg", "show", "wg0", "peers")
    assert "starting" not in hub.run("nft", "list", "ruleset")
    daemon.stop()
