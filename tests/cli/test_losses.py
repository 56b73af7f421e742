"""A command shows the daemon's refusal of a loss, and repeats the request once that is accepted."""

import os

import pytest

from nefia.api.losses import Loss, require_accepted
from nefia.base.errors import LossNotAccepted
from tests.cli.fake_daemon import FakeDaemon, run

LOSS = Loss("only_ca_key", "node-2 has the only key", "copy the key")
REMOVE = ("cluster", "remove-peer", "node-2")


def remove(request):
    try:
        require_accepted([LOSS], request.params.accept)
    except LossNotAccepted as refusal:
        return refusal
    return {"changed": True}


def accepted(daemon):
    return [each.params.accept for each in daemon.requests if each.action == "remove_peer"]


def test_a_script_is_refused_and_told_of_yes(tmp_path):
    with FakeDaemon(tmp_path, remove_peer=remove) as daemon:
        result = run(*REMOVE)
    assert result.exit_code == 5
    assert LOSS.message in result.stderr
    assert "--yes" in result.stderr
    assert accepted(daemon) == [()]


def test_yes_accepts_what_the_daemon_names(tmp_path):
    with FakeDaemon(tmp_path, remove_peer=remove) as daemon:
        assert run(*REMOVE, "--yes").exit_code == 0
    assert accepted(daemon) == [(), ("only_ca_key",)]


@pytest.mark.parametrize("agrees", [True, False])
def test_a_terminal_is_asked(tmp_path, monkeypatch, agrees):
    monkeypatch.setattr(os, "isatty", lambda descriptor: descriptor == 0)
    monkeypatch.setattr("click.confirm", lambda question, err: agrees)
    with FakeDaemon(tmp_path, remove_peer=remove) as daemon:
        result = run(*REMOVE)
    assert LOSS.remedy in result.stderr
    assert (result.exit_code == 0) == agrees
    assert (("only_ca_key",) in accepted(daemon)) == agrees


def test_a_refusal_of_an_accepted_loss_is_not_repeated_for_ever(tmp_path):
    losses = [{"code": LOSS.code, "message": "", "remedy": ""}]
    with FakeDaemon(tmp_path, remove_peer=LossNotAccepted("no", losses=losses)) as daemon:
        assert run(*REMOVE, "--yes").exit_code == 5
    assert len(accepted(daemon)) == 2
