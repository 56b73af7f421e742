"""A fake machine on which `nefia setup` runs."""

from ipaddress import ip_interface
from pathlib import Path

import pytest

from nefia.base.errors import ServiceFailed
from nefia.cli import units
from nefia.cli.hub import tunnel_init
from nefia.cli.setup import network
from tests.cli.fake_daemon import run

OPTIONS = {
    "--virtual-ip": "10.99.0.10",
    "--name": "vpn.example.com",
    "--route": "10.99.0.0/24",
    "--acme-directory": "https://127.0.0.1:1/dir",
}
STOPPED = "this test has no systemd"


class Machine:
    def __init__(self, directory: Path) -> None:
        self.directory, self.config = directory, directory / "etc/nefia.yaml"

    def set_up(self, options: dict, *more: str, stdin: str | None = None) -> str:
        places = {"--config": self.config, "--state-dir": self.directory / "state"}
        words = [f"{name}={value}" for name, value in (options | places).items() if value]
        return run("setup", *words, *more, stdin=stdin).output

    def files(self) -> dict[Path, bytes]:
        return {it: it.read_bytes() for it in self.directory.rglob("*") if it.is_file()}


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    def start(*_) -> None:
        raise ServiceFailed(STOPPED)

    machine = Machine(tmp_path)
    for tool in ("wg", "ip", "bash"):
        (tmp_path / tool).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    [directory] = [each for each in tunnel_init.init.params if each.name == "directory"]
    monkeypatch.setattr(directory, "default", machine.config.parent)
    monkeypatch.setattr("nefia.config.parsing.portal_files.find_account", lambda _: None)
    monkeypatch.setattr(units, "require_units", lambda _: machine.config)
    monkeypatch.setattr(units, "start", start)
    monkeypatch.setattr(network, "own_addresses", lambda: [ip_interface("10.99.0.1/24")])
    monkeypatch.setattr(network, "is_answered", lambda it: str(it.ip) == "10.99.0.254")
    return machine
