"""`nefia tunnel gateway`: the files that it edits, and when it leaves them as they were."""

from __future__ import annotations

from pathlib import Path

import pytest

from nefia.base.errors import Conflict, OutcomeUnknown
from nefia.cli.config import push
from nefia.config import load
from tests import ROOT
from tests.cli.fake_daemon import FakeDaemon, run
from tests.manual.pages import STEP_BY_STEP, blocks

FORMER_HOOKS = (ROOT / "fixtures/config/nat-hooks-0.2.0.txt").read_bytes()
OWN_LINES = b"# Caf\xe9\nPostUp = logger up\n"
[CLUSTER] = [block.text for block in blocks(STEP_BY_STEP) if block.text.startswith("cluster:")]


class Files:
    """A hub as version 0.2 made it with --nat, and with lines of the operator's."""

    def __init__(self, directory: Path) -> None:
        self.config, self.tunnel = directory / "nefia.yaml", directory / "wg0.conf"
        self.config.write_text(f"# Ours.\n{CLUSTER}")
        self.init = ("init", "--directory", str(directory), "--endpoint", "hub:7")
        assert self.run(*self.init).exit_code == 0
        self.plain = self.tunnel.read_bytes()
        self.tunnel.write_bytes(self.plain + FORMER_HOOKS + OWN_LINES)

    def run(self, *words: str):
        return run("tunnel", *words, "--config", str(self.config))

    def read(self) -> tuple[bytes, bytes]:
        return self.config.read_bytes(), self.tunnel.read_bytes()

    def is_gateway(self) -> bool:
        return load(self.config, state_dir="/s", environ={}, is_root=False).services[0].gateway


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Files:
    for tool in ("wg", "ip", "bash"):
        (tmp_path / tool).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return Files(tmp_path)


def test_it_replaces_the_former_hooks_and_nothing_else(files: Files) -> None:
    config = files.config.read_bytes()
    assert "run nefia tunnel gateway wg0" in files.run(*files.init, "--nat").stderr.lower()
    for _ in range(2):
        result = files.run("gateway")
        assert result.exit_code == 0, result.stderr
        assert files.is_gateway()
        assert files.tunnel.read_bytes() == files.plain + OWN_LINES
    assert files.tunnel.stat().st_mode & 0o777 == 0o600
    assert files.run("gateway", "wg0", "--off").exit_code == 0
    assert files.config.read_bytes() == config
    assert "there are: wg0" in files.run("gateway", "wg1").stderr


def test_an_edited_hook_is_left_to_the_operator(files: Files) -> None:
    narrowed = FORMER_HOOKS.replace(b" masquerade;", b" ip daddr 10.0.0.0/8 masquerade;")
    files.tunnel.write_bytes(files.plain + narrowed)
    before = files.read()
    assert "edited hook of tunnel init --nat (line 8)" in files.run("gateway").stderr
    assert files.read() == before


def test_it_waits_for_the_upgrade_of_all_members(files: Files, tmp_path: Path) -> None:
    before = files.read()
    with FakeDaemon(tmp_path, status={"feature_level": 3}):
        assert "upgrade all members first" in files.run("gateway").stderr.lower()
    assert files.read() == before


@pytest.mark.parametrize(("error", "stays"), [(Conflict("no"), False), (OutcomeUnknown("?"), True)])
def test_a_refused_push_undoes_the_edits(files, tmp_path, monkeypatch, error, stays) -> None:
    def fail(**_: object) -> None:
        assert files.is_gateway()
        raise error

    made = run("cluster", "init", "--tls", "--config", str(files.config))
    assert made.exit_code == 0, made.stderr
    monkeypatch.setattr(push, "callback", fail)
    before = files.read()
    with FakeDaemon(tmp_path, status={"feature_level": 4}):
        assert files.run("gateway", "--yes").exit_code == error.exit_code
    assert (files.read() != before) == stays
