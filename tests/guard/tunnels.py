"""A real tunnel that a plan brings up without a daemon."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.guard.plan_runner import Runner
from tests.lab.hosts import Host
from tests.lab.tunnels import HUB_IN_TUNNEL, Network

LONG_LEASE = "60"
"""In seconds. Unlike a guard, the runner does not renew the lease while it starts a tunnel."""
SOON_SECONDS = 5.0


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """Two hubs and two hosts whose tunnels are down."""
    with Network(tmp_path, hubs=2, with_nat=False) as made:
        yield made


def hub(network: Network, number: int = 0, **values: object) -> Runner:
    config = {"kind": "wireguard", "config": str(network.hub_file)} | values
    return Runner(network.hubs[number], **config)


def reaches(host: Host, seconds: float = SOON_SECONDS) -> bool:
    """Return whether the hub soon answers through the tunnel."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if ", 0% packet loss" in host.run("ping", "-nc1", "-W0.2", HUB_IN_TUNNEL, check=False):
            return True
    return False


def processes(host: Host) -> list[int]:
    """Return the host's wireguard-go processes, if it uses any."""
    return [pid for pid in host.processes() if name_of(pid).startswith("wireguard")]


def name_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text()
    except OSError:
        return ""


def until_no_process(host: Host) -> None:
    deadline = time.monotonic() + SOON_SECONDS
    while processes(host) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert processes(host) == []


def with_hooks(network: Network, hooks: str) -> None:
    text = network.hub_file.read_text()
    network.hub_file.write_text(text.replace("[Interface]\n", f"[Interface]\n{hooks}\n"))
