"""Mixed traffic on a working hub, during which status must never warn of unanswered clients.

All the time, two contractors try what the access rules deny them, and ann tries a server that is
switched off. Phases come in a random order, and each outlasts a warning's delay.
The trial ends by breaking the office, to show that status could have warned.
"""

import os
import random
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab import faults
from tests.lab.network import BACKBONE, VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.trials.paths.gateway import (
    DEVICES_SILENT,
    HANDSHAKES_FAIL,
    INNER,
    NAME_SERVER,
    NAMES_SILENT,
    NETWORK_SILENT,
    OFFICE,
    PROGRAM,
    SERVERS,
    TUNNEL,
    Gateway,
)
from tests.waiting import at_leisure

PHASE_SECONDS = 25.0
CODES = {NETWORK_SILENT, NAMES_SILENT, HANDSHAKES_FAIL, DEVICES_SILENT}
USUAL = (*(f"tcp:{each}:80" for each in SERVERS), f"dns:{NAME_SERVER}")
SWITCHED_OFF = "tcp:198.51.100.60:445"


def work(hub: Gateway) -> None:
    hub.ann.ask(*USUAL, SWITCHED_OFF)
    hub.bob.ask(*USUAL)


def switchover(hub: Gateway):
    return faults.switchover(hub.site.settle())


def failover(hub: Gateway):
    return faults.kill(hub.site.settle())


@contextmanager
def night(hub: Gateway) -> Iterator[None]:
    """Nothing in the office answers anybody, since only the server that is off is asked."""
    hub.ann.ask(SWITCHED_OFF)
    hub.bob.ask(SWITCHED_OFF)
    yield


@contextmanager
def sleeping_clients(hub: Gateway) -> Iterator[None]:
    """Both contractors fall asleep without a word, and the staff try to reach them."""
    sleepers = hub.clients[2:]
    for each in sleepers:
        each.host.shell("ip link set eth0 down")
    for each in (hub.ann, hub.bob):
        each.ask("tcp:10.77.0.4:22", "tcp:10.77.0.5:22")
    yield
    for each in sleepers:
        each.host.shell("ip link set eth0 up")


@contextmanager
def port_scan(hub: Gateway) -> Iterator[None]:
    """bob scans the office and the tunnel, while ann only tries the server that is off."""
    hub.ann.ask(SWITCHED_OFF)
    hub.bob.ask()
    ports = ("22", "53", "80", "443", "445", "9700")
    scans = [hub.bob.host.keep(*PROGRAM, "scan", each, *ports) for each in (OFFICE, TUNNEL)]
    yield
    for pid in scans:
        os.kill(pid, signal.SIGKILL)


@contextmanager
def closed_ports(hub: Gateway) -> Iterator[None]:
    """The hosts' refusals are the only answers."""
    for each in (hub.ann, hub.bob):
        each.ask(*(f"tcp:{server}:81" for server in SERVERS))
    yield


@contextmanager
def firewall_reload(hub: Gateway) -> Iterator[None]:
    hub.site.serving().host.shell("nft flush ruleset")
    yield


PHASES = (switchover, failover, night, sleeping_clients, port_scan, closed_ports, firewall_reload)


def assert_no_warning(hub: Gateway, seconds: float, when: str) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        warnings = hub.warnings()
        assert not CODES & warnings.keys(), f"{when}: {warnings}"
        time.sleep(1)


@needs_wireguard
def test_status_warns_only_of_a_real_outage(tmp_path, sized, pytestconfig):
    with Site(tmp_path, inner=INNER, backbone=BACKBONE) as site:
        hub = Gateway(site)
        site.add_client(VIRTUAL_IP)  # Answers within the tunnel would hide a false warning.
        for name in ("ann", "bob"):
            hub.nefia(f"tunnel set {name} --group staff")
        hub.nefia("tunnel access allow staff any --default none --yes")
        hub.nefia(f"tunnel access allow contractors {SERVERS[0]} --port 22/tcp")
        for name in ("cat", "dan"):
            hub.add_device(name, "--group contractors")

        chance = random.Random(pytestconfig.option.seed)
        end = time.monotonic() + 60 * sized(1, 10, 60)
        waiting = []
        while time.monotonic() < end:
            waiting = waiting or chance.sample(PHASES, len(PHASES))
            phase = waiting.pop()
            with phase(hub):
                assert_no_warning(hub, PHASE_SECONDS, f"during {phase.__name__}")
            work(hub)
            assert_no_warning(hub, 3, f"after {phase.__name__}")
        assert not hub.alerted() & CODES, f"the chat was told {hub.chat.posts}"

        hub.inside.run("ip", "link", "set", "switch", "down")
        at_leisure(lambda: NETWORK_SILENT in hub.warnings(), "status warns of a real outage")
