"""`nefia setup` on a rented server, whose only address is public."""

from ipaddress import ip_interface

from nefia.cli.hub import tunnel_init
from nefia.cli.setup import network
from nefia.config import load
from tests.hub.commands.new_machine import OPTIONS, STOPPED
from tests.hub.commands.new_machine import machine as machine


def test_the_cluster_gets_mtls_and_is_not_refused(machine, monkeypatch):
    own = [ip_interface("11.0.0.5/24")]
    monkeypatch.setattr(network, "own_addresses", lambda: own)
    monkeypatch.setattr(tunnel_init, "_own_addresses", lambda: dict.fromkeys(own, "ens3"))
    options = OPTIONS | {"--virtual-ip": "11.0.0.7", "--route": "all"}
    assert STOPPED in machine.set_up(options, "--acme")
    cluster = load(machine.config, state_dir="/s", environ={}, is_root=False).cluster
    assert cluster.advertise_addr == "11.0.0.5:9700"
    assert cluster.tls_enabled
