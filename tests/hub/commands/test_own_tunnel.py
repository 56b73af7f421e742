"""The commands that make or bring a hub, on a machine that has a tunnel of its own."""

import socket

import pytest

from nefia.cli.hub import tunnel_init
from nefia.cli.hub.setup import questions
from nefia.config import load
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.guard.kinds import link_owner
from tests.cli.fake_daemon import run
from tests.hub.commands.new_machine import OPTIONS, STOPPED
from tests.hub.commands.new_machine import machine as machine
from tests.processes import free_ports

pytestmark = pytest.mark.release


def test_setup_takes_a_free_name_and_port(machine, monkeypatch, tmp_path):
    """wg0 is up, and wg1 is down but has a file."""
    monkeypatch.setattr("nefia.cli.hub.setup.free_places.link_exists", "wg0".__eq__)
    monkeypatch.setattr(tunnel_init, "DIRECTORY", tmp_path)
    (tmp_path / "wg1.conf").write_text("mine")
    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        taken = own.getsockname()[1]
        monkeypatch.setattr(questions, "FIRST_PORT", taken)
        told = machine.set_up(OPTIONS, "--acme")
    assert STOPPED in told
    assert "the hub's tunnel will be wg2" in told
    tunnel = load(machine.config, state_dir="/s", environ={}, is_root=False).services[1]
    port = read_tunnel_file(tunnel.config).listen_port
    assert (tunnel.interface, tunnel.endpoint) == ("wg2", f"vpn.example.com:{port}")
    assert port > taken


def test_setup_takes_the_name_and_port_that_it_is_given(machine):
    (port,) = free_ports(1)
    options = OPTIONS | {"--tunnel": "office", "--port": port}
    assert STOPPED in machine.set_up(options, "--acme")
    tunnel = load(machine.config, state_dir="/s", environ={}, is_root=False).services[1]
    assert tunnel.interface == "office"
    assert tunnel.endpoint == f"vpn.example.com:{port}"
    assert read_tunnel_file(tunnel.config).listen_port == port
    before = machine.files()
    assert STOPPED in machine.set_up(options, "--acme")
    assert "is set up with office" in machine.set_up({"--tunnel": "wg0"})
    assert f"is set up with {port}" in machine.set_up({"--port": 1})
    assert machine.files() == before


def test_setup_refuses_a_name_or_port_that_cannot_work(machine):
    before = machine.files()
    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        for option, value, why in (
            ("--tunnel", "lo", "has an interface lo"),
            ("--tunnel", "all", "Linux allows no such"),
            ("--tunnel", "--nat", "at most 15"),
            ("--tunnel", "x" * 16, "at most 15"),
            ("--tunnel", "portal", "the portal's service has that name"),
            ("--port", own.getsockname()[1], "is in use"),
            ("--port", 9700, "between them"),
            ("--port", 65536, "65535"),
        ):
            assert why in machine.set_up(OPTIONS | {option: value}, "--acme")
            assert machine.files() == before


def test_tunnel_init_refuses_the_name_of_a_link(machine):
    machine.config.parent.mkdir()
    machine.config.write_text("{}")
    places = f"--config={machine.config}", f"--directory={machine.directory}"
    before = machine.files()
    told = run("tunnel", "init", "lo", "--endpoint=vpn.example.com:1", *places).output
    assert link_owner.name_is_taken("lo") in told
    assert machine.files() == before
