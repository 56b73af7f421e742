"""The configuration of a hub, to which a test adds a portal."""

import pytest

from nefia.config import load
from tests.cli.fake_daemon import run


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A nefia.yaml with a tunnel."""
    for tool in ("wg", "ip", "bash"):
        (tmp_path / tool).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("nefia.cli.hub.tunnel_init._own_addresses", dict)
    (etc := tmp_path / "etc").mkdir()
    (etc / "nefia.yaml").write_text("# A hub.\n")
    options = ("--config", str(etc / "nefia.yaml"), "--directory", str(etc))
    assert run("tunnel", "init", *options, "--endpoint", "a.example:1").exit_code == 0
    return etc / "nefia.yaml"


def loaded(path):
    return load(path, state_dir=str(path.parent), environ={}, is_root=False)
