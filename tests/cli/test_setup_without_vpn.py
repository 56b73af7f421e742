"""`nefia setup` without a VPN. tests/trials/test_bare_machines.py runs it on real machines."""

import json
from pathlib import Path

import pytest

from nefia.cli import units
from nefia.cli.setup import network, questions, steps
from nefia.config import load
from nefia.tls.keystore import CA_KEY
from tests.cli.answers import MEMBERS, STATUS
from tests.cli.fake_daemon import FakeDaemon
from tests.hub.commands.new_machine import OPTIONS, STOPPED, Machine
from tests.hub.commands.new_machine import machine as machine

QUESTION = "WireGuard VPN?"


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(questions, "has_terminal", lambda: True)


def config_of(machine: Machine):
    return load(machine.config, state_dir="/s", environ={}, is_root=False)


def ca_key_of(machine: Machine) -> Path:
    return config_of(machine).cluster.tls_ca_file.with_name(CA_KEY)


def services_of(machine: Machine) -> dict[str, list[str]]:
    return {each.name: [*each.ips] for each in config_of(machine).services}


def test_the_first_question_is_about_a_vpn(machine: Machine, terminal) -> None:
    told = machine.set_up({}, stdin="\n\n10.99.0.254\n10.99.0.10\n\n")
    assert QUESTION in told.splitlines()[0]
    assert "10.99.0.254 is in use" in told
    assert STOPPED in told
    assert services_of(machine) == {"vip": ["10.99.0.10"]}
    assert config_of(machine).cluster.tls_enabled
    assert ca_key_of(machine).exists()


def test_yes_leads_to_the_hubs_questions(machine: Machine, terminal) -> None:
    assert "The public name" in machine.set_up({}, stdin="y\n\n10.99.0.10\n")


def test_an_option_of_the_hub_answers_the_question(machine: Machine, terminal) -> None:
    told = machine.set_up({"--name": "vpn.example.com"}, stdin="\n10.99.0.10\n")
    assert QUESTION not in told
    assert "The networks that devices reach" in told


@pytest.mark.parametrize("words", [(), ("--yes",)])
def test_a_script_gets_a_hub_unless_it_says_otherwise(machine: Machine, words) -> None:
    told = machine.set_up({"--virtual-ip": "10.99.0.10"}, *words)
    assert "--name is missing" in told
    assert "--no-vpn" in told
    assert not machine.config.exists()


def test_the_virtual_ip_is_optional_and_later_needs_a_push(machine: Machine) -> None:
    assert STOPPED in machine.set_up({}, "--no-vpn")
    assert services_of(machine) == {}
    assert "nefia config push" in machine.set_up({"--virtual-ip": "10.99.0.10"}, "--no-vpn")


@pytest.mark.parametrize("option", ["--name=vpn.example.com", "--no-nat", "--dns="])
def test_an_option_of_the_hub_contradicts_it(machine: Machine, option: str) -> None:
    assert f"{option.partition('=')[0]} is for a VPN" in machine.set_up({}, "--no-vpn", option)
    assert not machine.config.exists()


@pytest.mark.release
def test_it_continues_without_a_question_and_replaces_nothing(machine: Machine, terminal) -> None:
    options = {"--virtual-ip": "10.99.0.10"}
    assert "continues from here" in machine.set_up(options, "--no-vpn", "--yes")
    before = machine.files()
    assert STOPPED in machine.set_up(options, "--no-vpn", "--yes")
    assert STOPPED in machine.set_up({})
    assert "is set up with 10.99.0.10" in machine.set_up({"--virtual-ip": "10.99.0.11"})
    assert "belongs to a cluster already" in machine.set_up(OPTIONS, "--acme")
    assert machine.files() == before
    ca_key_of(machine).unlink()
    assert "no CA key" in machine.set_up({}, "--no-vpn")


@pytest.mark.release
def test_a_hub_stays_a_hub(machine: Machine) -> None:
    machine.set_up(OPTIONS, "--acme")
    assert "is set up with a VPN" in machine.set_up({}, "--no-vpn")


@pytest.mark.release
def test_a_floating_ip_gets_the_uplink_beside_the_operators_service(machine, monkeypatch) -> None:
    monkeypatch.setattr(network, "_ip", lambda *_: [{"dst": "default", "dev": "ens3"}])
    machine.config.parent.mkdir()
    machine.config.write_text("services:\n  - {name: vip, kind: hook, on_promote: [bash]}\n")
    machine.config.chmod(0o600)
    assert STOPPED in machine.set_up({"--virtual-ip": "198.51.100.7/32"}, "--no-vpn")
    assert services_of(machine) == {"vip": [], "vip-2": ["198.51.100.7"]}
    assert config_of(machine).services[1].interface == "ens3"


def test_it_ends_with_the_lines_to_paste_and_the_next_steps(machine: Machine, monkeypatch) -> None:
    machine.set_up({}, "--no-vpn")
    monkeypatch.setattr(units, "start", lambda *_: None)
    invitation = {"address": "10.99.0.1:9750", "token": "SECRET"}
    monkeypatch.setattr(steps, "run", lambda *_: invitation)
    join = "nefia cluster join 10.99.0.1:9750 --start --token SECRET"
    with FakeDaemon(machine.directory / "state", members=MEMBERS, status=STATUS):
        told = machine.set_up({"--invite": "node-9"})
        result = machine.set_up({"--invite": "node-9", "--output": "json"})
    assert "admit 9700/tcp, 9700/udp, 9750/tcp" in told
    next_steps = told.partition(join)[2]
    for command in ("config push", "alerts add", "drill", "backup"):
        assert f"nefia {command}" in next_steps
    printed, _ = json.JSONDecoder().raw_decode(result, result.index("{"))
    assert printed["join"] == {"node-9": join}
