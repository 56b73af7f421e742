"""`nefia setup` continues on a machine whose files are written."""

from nefia.cli import units
from nefia.cli.setup import questions
from tests.cli.fake_daemon import FakeDaemon
from tests.hub.commands.answers import HUB
from tests.hub.commands.new_machine import (
    OPTIONS,
    STOPPED,
    machine,  # noqa: F401 - a fixture
)


def test_it_says_how_to_continue_and_proposes_the_same_network(machine, monkeypatch):  # noqa: F811
    told = machine.set_up(OPTIONS, "--acme")
    assert f"the set-up is partly done: {STOPPED}" in told
    assert "with the same options" in told
    monkeypatch.setattr(units, "start", lambda *_: None)
    monkeypatch.setattr(questions, "has_terminal", lambda: True)
    hub = HUB | {"defaults": {"client": {}}}
    with FakeDaemon(machine.directory / "state", tunnel_list={"hub": hub}):
        assert "or none [10.99.0.0/24]:" in machine.set_up({}, stdin="\n")
