"""A real tunnel that a plan brings up without a daemon."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.guard.plan_runner import Runner
from tests.lab import tunnels
from tests.lab.hosts import Host, Switch
from tests.lab.laptops import Tunnel

LONG_LEASE = "60"
"""In seconds. Unlike a guard, the runner does not renew the lease while it starts a tunnel."""
SOON_SECONDS = 5.0


class TunnelEnds:
    """A hub at 10.231.8.1 and two remote hosts at .21 and .22, whose tunnels are down."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        switch = stack.enter_context(Switch())
        self.hub, *self.remotes = hosts = [stack.enter_context(Host()) for _ in range(3)]
        for host, number in zip(hosts, (1, 21, 22), strict=True):
            switch.plug_in(host, f"10.231.8.{number}/24")
        tunnel = Tunnel(directory)
        self._laptops = [tunnel.add_laptop(host) for host in self.remotes]
        self.remote_keys = [each.keys for each in self._laptops]
        self.hub_file = tunnel.file

    def bring_up_remotes(self, endpoint: str) -> None:
        for each in self._laptops:
            each.connect(endpoint=endpoint, keepalive=25)

    def endpoints(self) -> dict[str, str]:
        """Return the endpoints that the hub knows, by public key."""
        pairs = map(str.split, self.hub.run("wg", "show", "wg0", "endpoints").splitlines())
        return {key: endpoint for key, endpoint in pairs if endpoint != "(none)"}


@pytest.fixture
def network(tmp_path: Path) -> Iterator[TunnelEnds]:
    with ExitStack() as stack:
        yield TunnelEnds(tmp_path, stack)


def hub(network: TunnelEnds, **values: object) -> Runner:
    config = {"kind": "wireguard", "config": str(network.hub_file)} | values
    return Runner(network.hub, **config)


def reaches(host: Host, seconds: float = SOON_SECONDS) -> bool:
    """Return whether the hub soon answers through the tunnel."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if tunnels.reaches(host):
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


def with_hooks(network: TunnelEnds, hooks: str) -> None:
    text = network.hub_file.read_text()
    network.hub_file.write_text(text.replace("[Interface]\n", f"[Interface]\n{hooks}\n"))
