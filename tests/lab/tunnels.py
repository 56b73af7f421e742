"""The keys, files and addresses of WireGuard tunnels, and pings through them."""

import re
import signal
import subprocess
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Any

from attrs import frozen

from tests.lab.hosts import TOOLS, Host, needs

HUB_IN_TUNNEL = "10.77.0.1"
PORT = 51820
PING_SECONDS = 0.05
MASQUERADE = """
table ip nat {
    chain out { type nat hook postrouting priority srcnat; oifname "eth0" masquerade; }
}
"""
needs_wireguard = needs(*TOOLS, "wg", "wg-quick", "wireguard-go")


@frozen
class Family:
    """The beginnings of the addresses of one IP version."""

    name: str
    office: str
    tunnel: str
    prefix: int

    @property
    def virtual_ip(self) -> str:
        return f"{self.office}10"

    @property
    def server(self) -> str:
        return f"{self.office}100"


IPV4 = Family("IPv4", "192.0.2.", "10.77.0.", 24)
IPV6 = Family("IPv6", "2001:db8::", "fd77::", 64)
FAMILIES = (IPV4, IPV6)


@frozen
class Pair:
    """A WireGuard key pair, in base64."""

    private: str
    public: str


def new_pair() -> Pair:
    private = subprocess.run(["wg", "genkey"], capture_output=True, text=True, check=True).stdout
    public = subprocess.run(
        ["wg", "pubkey"], input=private, capture_output=True, text=True, check=True
    ).stdout
    return Pair(private.strip(), public.strip())


def absent_peers(count: int) -> list[dict[str, str]]:
    """Return peers in fd78::/64, whose private keys nobody knows."""
    return [
        {
            "PublicKey": b64encode(sha256(b"%d" % n).digest()).decode(),
            "AllowedIPs": f"fd78::{n + 1:x}",
        }
        for n in range(count)
    ]


def write_tunnel(
    directory: Path, interface: dict[str, Any], *peers: dict[str, Any], name: str = "wg0"
) -> Path:
    """Write a tunnel's file, which only its owner can read."""
    directory.mkdir(parents=True, exist_ok=True)
    sections = [("[Interface]", interface), *(("[Peer]", peer) for peer in peers)]
    lines = (
        line
        for title, values in sections
        for line in (title, *(f"{key} = {value}" for key, value in values.items()))
    )
    path = directory / f"{name}.conf"
    path.touch(mode=0o600)
    path.write_text("\n".join(lines) + "\n")
    return path


def reaches(host: Host, address: str = HUB_IN_TUNNEL, seconds: float = 0.2) -> bool:
    """Tell whether one ping is answered in time."""
    return ", 0% packet loss" in host.run("ping", "-nc1", f"-W{seconds}", address, check=False)


class Ping:
    """Pings the hub through the tunnel from a host, until `end` is called."""

    def __init__(self, host: Host) -> None:
        self._process = host.start("ping", "-n", "-D", "-i", str(PING_SECONDS), HUB_IN_TUNNEL)
        # Read continuously, because ping would block on a full pipe and miss an outage.
        self._reader = ThreadPoolExecutor(1)
        self._said = self._reader.submit(self._process.communicate)

    def end(self) -> list[float]:
        """Stop, and return the wall-clock times of the replies in seconds."""
        self._process.send_signal(signal.SIGINT)
        self._reader.shutdown()
        output, _ = self._said.result()
        return [float(at) for at in re.findall(r"\n\[([0-9.]+)\] .* icmp_seq=", output)]


def longest_gap(times: list[float]) -> float:
    """Return the longest time between two replies, in seconds."""
    return max((after - before for before, after in pairwise(times)), default=0)
