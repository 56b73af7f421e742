"""`nefia tunnel add`: its key is made once, and goes to nobody but the operator."""

from __future__ import annotations

import stat
from pathlib import Path

from nefia.base.errors import EXIT_UNKNOWN_OUTCOME, EXIT_USAGE, NoLeader, OutcomeUnknown
from nefia.config.wg_quick import read_hub
from nefia.tls.tunnel_keys import public_key_of
from tests.cli.fake_daemon import FakeDaemon, run

HUB = {"service": "wg0", "public_key": "H=", "endpoint": "hub:7", "networks": ["10.0.0.0/24"]}
PEER = {"name": "a", "allowed_ips": ["10.0.0.2/32"], "expires_at": None, "has_preshared_key": False}
ADDED = {"peer": PEER, "changed": True, "in_effect": True}
LOST = OutcomeUnknown("the leader is gone", changed="unknown")


def test_it_is_repeated_with_the_same_key_until_there_is_an_answer(tmp_path: Path) -> None:
    answers, file = iter([LOST, NoLeader("none"), ADDED]), tmp_path / "a.conf"
    with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}, tunnel_add=lambda _: next(answers)) as fake:
        result = run("tunnel", "add", "a", "--output", str(file), "--expires", "2d", "--qr")
    assert result.exit_code == 0, result.stderr
    [(_, public_key)] = {(each.request_id, each.params.public_key) for each in fake.requests[1:]}
    private_key = read_hub(file).private_key
    assert public_key_of(private_key) == public_key
    assert private_key not in repr([each.raw for each in fake.requests]) + result.output
    assert fake.requests[-1].raw["expires"] == "48h"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert "\N{FULL BLOCK}" in result.stdout


def test_an_outcome_that_stays_unknown_says_what_to_do(tmp_path: Path) -> None:
    answers, file = iter([LOST]), tmp_path / "a.conf"
    with FakeDaemon(
        tmp_path, tunnel_list={"hub": HUB}, tunnel_add=lambda _: next(answers, NoLeader("none"))
    ):
        result = run("tunnel", "add", "a", "--output", str(file), "--timeout", "1s")
    assert result.exit_code == EXIT_UNKNOWN_OUTCOME
    assert "remove it first" in result.stderr
    assert not file.exists()


def test_nobody_is_added_whose_configuration_would_be_lost(tmp_path: Path) -> None:
    file = tmp_path / "a.conf"
    file.write_text("another key")
    with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}) as fake:
        assert run("tunnel", "add", "a", "--output", str(file)).exit_code == EXIT_USAGE
        fake.answers["tunnel_list"] = {"hub": HUB | {"endpoint": None}}
        assert "endpoint of wg0 is not known" in run("tunnel", "add", "a").stderr
    assert file.read_text() == "another key"
