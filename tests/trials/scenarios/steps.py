"""What several of the scenarios look at."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nefia.tls.keystore import CERT
from tests.lab.machines.base import Machine
from tests.lab.manual_hub import TUNNEL, ManualHub
from tests.lab.procedures import status_of
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL
from tests.lab.watches import elections
from tests.waiting import at_leisure

PING_SECONDS = 0.005
LATER_PINGS = 400


def versions(site: Site) -> set[int | None]:
    return {status_of(each).get("config_version", {}).get("node") for each in site.powered}


def files(site: Site) -> dict[Path, bytes]:
    trees = [each.root / "etc" / name for each in site.powered for name in ("nefia", "wireguard")]
    return {p: p.read_bytes() for tree in trees for p in tree.rglob("*") if p.is_file()}


def tunnel_key(machine: Machine) -> str:
    return re.search(r"PrivateKey = (\S+)", (machine.root / TUNNEL).read_text())[1]


def rotate_line(site: Site) -> str:
    """Return the command that rotates the CA, with the keys that the machines themselves show."""
    shown = [each.ok("cert", "inspect", f"/etc/nefia/{CERT}") for each in site.powered]
    keys = [re.search(r"Key SHA-256: +(\w+)", text)[1] for text in shown]
    return "nefia cert rotate-ca " + " ".join(f"--confirm {key}" for key in keys)


@contextmanager
def undisturbed(hub: ManualHub) -> Iterator[None]:
    """During the block, nobody is elected and every ping through the tunnel is answered."""
    before = elections(hub.site)
    log = hub.site.directory / "ping.log"

    def replies() -> list[int]:
        return sorted(map(int, re.findall(r"icmp_seq=(\d+) ttl", log.read_text())))

    ping = hub.remote.start("sh", "-c", f"exec ping -n -i {PING_SECONDS} {HUB_IN_TUNNEL} > {log}")
    time.sleep(1)
    yield
    time.sleep(1)
    last = replies()[-1] + LATER_PINGS
    at_leisure(lambda: last in replies(), "pings go on")
    ping.kill()
    answered = replies()
    assert answered == [*range(1, len(answered) + 1)], "a ping was lost or answered twice"
    assert elections(hub.site) == before
