"""Edits of a tunnel that would leave somebody more access than is meant, with real packets."""

import re
import socket

import pytest

from tests.lab.hosts import TOOLS, needs, socket_on
from tests.lab.tunnels import new_pair
from tests.manual.machines import connected, manual_site
from tests.waiting import at_leisure

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    pytest.mark.timeout(600),
    needs(*TOOLS, "wg-quick", "wireguard-go"),
]

FILE = "/etc/wireguard/wg0.conf"
CONFIG = "/etc/nefia/nefia.yaml"
OPEN = 4711
CLOSED = 4712


class RestrictedTunnel:
    """Two servers with a hub. Its file has a laptop, which may reach only the port `OPEN`."""

    def __init__(self, site):
        self.site = site
        self.first, self.second, self.laptop = site.machines
        self.first.init_hub()
        self.first.found()
        self.second.join(self.first)
        template = self.first.type("nefia tunnel add template")
        network = re.search(r"Address = (\d+\.\d+\.\d+)", template)[1]
        self.hub = f"{network}.1"
        keys = new_pair()
        template = re.sub(r"PrivateKey = \S+", f"PrivateKey = {keys.private}", template)
        self.laptop_file = re.sub(r"Address = .*", f"Address = {network}.50/32", template)
        self.without_laptop = self.first.path(FILE).read_text()
        section = f"\n# laptop\n[Peer]\nPublicKey = {keys.public}\nAllowedIPs = {network}.50\n"
        self.with_laptop = self.without_laptop + section
        self.first.install(FILE, self.with_laptop, 0o600)
        self.first.type("nefia config push --yes")
        self.first.cli("tunnel", "access", "off", "--yes")
        rule = f"staff {self.hub} --port {OPEN}/tcp"
        self.first.type(f"nefia tunnel access allow {rule} --default none --yes")
        self.first.type("nefia tunnel access default group:staff --yes")

    def laptop_reaches(self, port, seconds):
        with (
            self.site.serving().host.call(socket.create_server, (self.hub, port)),
            connected(self.laptop, self.laptop_file),
            socket_on(self.laptop.host) as probe,
        ):
            probe.settimeout(seconds)
            return probe.connect_ex((self.hub, port)) == 0

    def is_restricted(self):
        return self.laptop_reaches(OPEN, 30) and not self.laptop_reaches(CLOSED, 2)


def refused_reload(node):
    node.reload()
    return at_leisure(
        lambda: next((it for it in node.problems() if "last reload" in it), None), "a refusal"
    )


def test_a_renamed_tunnel_never_runs_without_its_rules(tmp_path):
    with manual_site(tmp_path, count=3) as site:
        tunnel = RestrictedTunnel(site)
        first = tunnel.first
        assert tunnel.is_restricted()
        text = first.path(CONFIG).read_text()
        first.path(CONFIG).write_text(text.replace("name: wg0", "name: vpn"))

        way_on = "nefia tunnel access off --service wg0"
        assert way_on in first.refused("config", "check")
        assert way_on in first.refused("config", "push", "--yes", "--force")
        assert way_on in refused_reload(first)
        assert tunnel.is_restricted()

        tunnel.second.path(CONFIG).write_text(
            tunnel.second.path(CONFIG).read_text().replace("name: wg0", "name: vpn")
        )
        for node in (tunnel.second, first):
            node.stop()
        for node in (tunnel.second, first):
            node.start()
        at_leisure(lambda: way_on in str(first.ask("service_list")), "the tunnel does not start")
        for node in (tunnel.second, first):
            assert "wg0" not in node.host.run("ip", "-brief", "link")

        first.type(f"{way_on} --yes")
        assert tunnel.laptop_reaches(CLOSED, 30)


def test_an_import_moves_the_peers_and_no_edit_seems_to_revoke_a_copy(tmp_path):
    with manual_site(tmp_path, count=3) as site:
        tunnel = RestrictedTunnel(site)
        first, second = tunnel.first, tunnel.second
        assert "1 imported" in second.type(f"nefia tunnel import {FILE}")
        for node in (first, second):
            assert "[Peer]" not in node.path(FILE).read_text()
        assert tunnel.is_restricted()

        # An import of an earlier release has left the peers in the file, as this rollback does.
        first.type("nefia config rollback --yes --force")
        assert first.path(FILE).read_text() == tunnel.with_laptop
        leader = site.serving()
        leader.install(FILE, tunnel.without_laptop, 0o600)
        removal = "nefia tunnel remove --service wg0 -- laptop"
        assert removal in leader.refused("config", "check")
        assert removal in leader.refused("config", "push", "--yes")
        assert removal in leader.refused("service", "reload", "wg0")
        assert removal in refused_reload(leader)
        assert tunnel.laptop_reaches(OPEN, 30)

        leader.type(removal)
        leader.type("nefia config push --yes")
        assert not tunnel.laptop_reaches(OPEN, 2)
