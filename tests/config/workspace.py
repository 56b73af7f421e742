"""A directory with a configuration and its files, for tests of the checks."""

import json
from pathlib import Path
from typing import Any

import pytest

from nefia import config
from nefia.base.errors import InvalidConfiguration
from nefia.config import Config, load
from nefia.config.validation import wireguard

SECRET = "k" * 43 + "="
TUNNEL = """\
[Interface]
PrivateKey = {secret}
ListenPort = 51820
Address = 10.77.0.1/24, fd77::1/64
{interface}

[Peer]
PublicKey = AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=
AllowedIPs = 10.77.0.11/32, 10.88.0.0/16
{peer}
"""
TOOLS = ("wg", "ip", "bash", "resolvconf")
ADVERTISED = "192.0.2.1:9700"


class Workspace:
    """A directory with a tunnel's file, tools and nefia.yaml."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.bin = directory / "bin"
        self.bin.mkdir()
        for tool in TOOLS:
            (self.bin / tool).touch(mode=0o755)
        self.tunnel = directory / "wg0.conf"
        self.write_tunnel()

    def write_tunnel(self, interface: str = "", peer: str = "") -> None:
        self.tunnel.touch(mode=0o600)
        self.tunnel.write_text(TUNNEL.format(secret=SECRET, interface=interface, peer=peer))

    def load(self, *services: dict[str, Any], **cluster: Any) -> Config:
        path = self.directory / "nefia.yaml"
        own = {"enabled": True, "node_id": "n1", "bind_addr": "0.0.0.0:9700"}
        own |= {"advertise_addr": ADVERTISED} | cluster
        path.write_text(json.dumps({"cluster": own, "services": services}))
        return config.load(path, state_dir="/state", environ={}, is_root=True)

    def tunnelled(self, **values: Any) -> dict[str, Any]:
        return {"name": "tunnel", "kind": "wireguard", "config": str(self.tunnel)} | values

    def mistakes(self, *services: dict[str, Any], **cluster: Any) -> list[str]:
        try:
            self.load(*(services or [self.tunnelled()]), **cluster)
        except InvalidConfiguration as error:
            return [mistake.split(": ", 1)[1] for mistake in error.details["mistakes"]]
        return []

    def mistake(self, *services: dict[str, Any], **cluster: Any) -> str:
        found = self.mistakes(*services, **cluster)
        assert len(found) == 1
        return found[0]


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Workspace:
    made = Workspace(tmp_path)
    monkeypatch.setenv("PATH", str(made.bin))
    monkeypatch.setattr(wireguard, "UNIT_LINKS", f"{tmp_path}/*.wants/wg-quick@{{}}.service")
    return made


def loaded(directory, content):
    path = directory / "nefia.yaml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return load(path, state_dir=None, environ={}, is_root=False)
