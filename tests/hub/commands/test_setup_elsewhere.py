"""`nefia setup` on a rented server, in an office with 10.0.0.0/8, and behind jumbo frames."""

import json
from ipaddress import ip_interface

import pytest

from nefia.cli.hub import tunnel_init
from nefia.cli.setup import network
from nefia.config import load
from nefia.config.tunnel.wg_quick import read_tunnel_file
from tests.hub.commands.new_machine import OPTIONS, STOPPED
from tests.hub.commands.new_machine import machine as machine

pytestmark = pytest.mark.release


def give(monkeypatch, *texts):
    addresses = [*map(ip_interface, texts)]
    monkeypatch.setattr(network, "own_addresses", lambda: addresses)
    monkeypatch.setattr(tunnel_init, "_own_addresses", lambda: dict.fromkeys(addresses, "ens3"))
    monkeypatch.setattr(network, "_ip", lambda *_: [{"dst": "default", "dev": "ens3"}])


def loaded(machine):
    return load(machine.config, state_dir="/s", environ={}, is_root=False)


def test_a_floating_ip_is_taken_as_the_error_advises(machine, monkeypatch):
    options = OPTIONS | {"--virtual-ip": "198.51.100.7", "--route": "all"}
    give(monkeypatch, "203.0.113.5/32", "198.51.100.7/32")
    assert "take it out of this machine's network settings" in machine.set_up(options, "--acme")
    give(monkeypatch, "203.0.113.5/32")
    assert "write 198.51.100.7/32" in machine.set_up(options, "--acme")
    for _ in range(2):
        assert STOPPED in machine.set_up(options | {"--virtual-ip": "198.51.100.7/32"}, "--acme")
    address, tunnel, _ = loaded(machine).services
    assert (address.address, address.interface) == ("198.51.100.7/32", "ens3")
    assert network.floating_among(tunnel.sources) == "198.51.100.7"


@pytest.mark.parametrize(
    ("own", "options", "inside"),
    [
        ("10.99.0.1/24", {}, "10.77.0.1/24"),
        ("10.99.0.1/24", {"--route": "all"}, "10.77.0.1/24"),
        ("10.99.0.1/24", {"--route": "10.99.0.0/24,10.77.0.0/24"}, "10.77.0.1/24"),
        ("10.99.0.1/8", {}, "172.27.77.1/24"),
        ("10.99.0.1/24", {"--route": "10.0.0.0/8,172.27.77.0/24"}, "172.27.78.1/24"),
        ("10.99.0.1/24", {"--route": "10.0.0.0/8"}, "172.27.77.1/24"),
        ("10.99.0.1/24", {"--route": "10.0.0.0/8,172.16.0.0/12,fc00::/7"}, "192.168.227.1/24"),
        ("10.99.0.1/8", {"--network": "100.90.0.0/22"}, "100.90.0.1/22"),
    ],
)
def test_the_tunnel_avoids_the_offices_networks(machine, monkeypatch, own, options, inside):
    give(monkeypatch, own)
    for _ in range(2):
        assert STOPPED in machine.set_up(OPTIONS | options, "--acme")
    tunnel = loaded(machine).services[1]
    assert [*map(str, read_tunnel_file(tunnel.config).addresses)] == [inside]
    assert network.floating_among(tunnel.sources) is None
    assert "is set up with" in machine.set_up({"--network": "100.91.0.0/24"})


@pytest.mark.parametrize(("uplink", "written"), [(9001, 1420), (1500, None), (1450, None)])
def test_a_new_hub_has_an_mtu_of_at_most_1420(machine, uplink, written):
    links, routes = json.dumps([{"ifname": "ens3", "mtu": uplink}]), json.dumps([{"dev": "ens3"}])
    (machine.directory / "ip").write_text(f"#!/bin/sh\necho '{links}'\necho '{routes}'\n")
    assert STOPPED in machine.set_up(OPTIONS, "--acme")
    assert read_tunnel_file(loaded(machine).services[1].config).mtu == written
