"""`nefia setup` up to the start of the units. tests/trials/test_first_hub.py goes on from there."""

import shlex

import pytest

from nefia.cli.hub.tunnel.options import parse_routes
from nefia.cli.setup import questions
from nefia.cli.setup.steps import further_nodes
from nefia.config import load
from tests.hub.commands.new_machine import OPTIONS, STOPPED, Machine
from tests.hub.commands.new_machine import machine as machine
from tests.manual.pages import blocks, commands


def test_a_wrong_answer_is_asked_again(machine: Machine, monkeypatch) -> None:
    monkeypatch.setattr(questions, "has_terminal", lambda: True)
    typed = "\n10.99.0.254\n10.99.0.10\nhttps://vpn.example.com\nVPN.example.com\n\nns1\n\n\n"
    options = {"--acme-directory": OPTIONS["--acme-directory"]}
    before = machine.files()
    machine.set_up(options, stdin=f"{typed}n\n")
    assert machine.files() == before
    assert STOPPED in machine.set_up(options, stdin=f"{typed}\n")
    config = load(machine.config, state_dir="/s", environ={}, is_root=False)
    _, tunnel, portal = config.services
    assert (config.cluster.advertise_addr, config.cluster.tls_enabled) == ("10.99.0.1:9700", True)
    assert (tunnel.endpoint, tunnel.gateway) == ("vpn.example.com:51820", True)
    assert (portal.url, [*tunnel.sources]) == ("https://vpn.example.com", ["10.99.0.10"])


@pytest.mark.parametrize(
    ("option", "value", "why"),
    [
        ("--virtual-ip", None, "--virtual-ip is missing"),
        ("--virtual-ip", "10.99.0.1", "in use"),
        ("--virtual-ip", "10.99.0.255", "at an end"),
        ("--virtual-ip", "10.98.0.10", "none of this machine's networks"),
        ("--address", "10.99.0.2", "does not have"),
        ("--name", "vpn.example.com:443", "no host name"),
        ("--route", None, "--route is missing"),
        ("--route", "office", "'office' does not appear to be"),
        ("--acme-directory", "nonsense", "directory"),
    ],
)
def test_a_mistake_leaves_nothing_behind(machine: Machine, option, value, why) -> None:
    before = machine.files()
    told = machine.set_up(OPTIONS | {option: value}, "--acme")
    assert why in told
    assert "Nothing was changed" in told
    assert machine.files() == before


@pytest.mark.release
@pytest.mark.parametrize(("word", "routes"), [("all", ("0.0.0.0/0", "::/0")), ("none", ())])
def test_the_option_for_routes_takes_the_words_of_its_question(machine, word, routes) -> None:
    assert parse_routes(word) == routes
    assert STOPPED in machine.set_up(OPTIONS | {"--route": word}, "--acme")


@pytest.mark.release
def test_it_continues_after_an_error_and_replaces_nothing(machine: Machine) -> None:
    assert "continues from here" in machine.set_up(OPTIONS, "--acme")
    before = machine.files()
    assert STOPPED in machine.set_up(OPTIONS, "--acme")
    assert STOPPED in machine.set_up({})
    for other in ({"--name": "b.example.com"}, {"--virtual-ip": "10.99.0.11"}, {"--id": "b"}):
        assert "this machine is set up with" in machine.set_up(other)
    assert machine.files() == before


@pytest.mark.parametrize(
    ("members", "asked", "invited"),
    [
        ({"node-1"}, None, ["node-2", "node-3"]),
        ({"node-1", "node-3"}, None, ["node-2"]),
        ({"a"}, None, ["node-2", "node-3"]),
        ({*"abcd"}, None, []),
        ({*"ab"}, (*"bcc",), ["c"]),
    ],
)
def test_only_the_missing_machines_are_invited(members, asked, invited) -> None:
    assert further_nodes(members, asked) == invited


def test_the_readme_has_the_commands_that_the_trial_runs() -> None:
    readme, page = (
        [shlex.split(line, comments=True) for it in blocks(name) for line, _ in commands(it)]
        for name in ("README.md", "docs/start/first-hub.md")
    )
    install = ["scripts/install"]  # The installer's trial runs it in place of the page's package.
    shown = [each for each in readme if each[0] in ("apt-get", "nefia", *install)]
    # The commands after these form a plain cluster, which tests/manual/test_programs.py checks.
    assert shown[:3] == [install, *page[1:3]]


@pytest.mark.release
@pytest.mark.parametrize("nat", [True, False])
def test_the_hub_keeps_its_connections_with_nat_and_without(machine: Machine, nat: bool) -> None:
    assert STOPPED in machine.set_up(OPTIONS, "--acme", *([] if nat else ["--no-nat"]))
    tunnel = load(machine.config, state_dir="/s", environ={}, is_root=False).services[1]
    assert (tunnel.nat, tunnel.keeps_connections) == (nat, True)
    again = machine.set_up(OPTIONS, "--acme", "--no-nat")
    assert ("is set up with NAT" in again) == nat
