"""Mixed traffic on a working hub, during which status must never warn of unanswered clients.

    python -m tests.trials.paths.mixed [--minutes 10] [--seed N]

It needs root. All the time, two contractors try what the access rules deny them, and ann tries a
server that is switched off. Phases come in a random order, and each outlasts a warning's delay.
The trial ends by breaking the office, to show that status could have warned.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.trials.paths.office import NAME_SERVER, OFFICE, PROGRAM, SERVERS, TUNNEL, Office
from tests.waiting import at_leisure

PHASE_SECONDS = 25.0
CODES = (
    "tunnel_network_silent",
    "tunnel_name_server_silent",
    "tunnel_handshakes_fail",
    "tunnel_devices_silent",
)
USUAL = (*(f"tcp:{each}:80" for each in SERVERS), f"dns:{NAME_SERVER}")
SWITCHED_OFF = "tcp:198.51.100.60:445"


def work(office: Office) -> None:
    office.ann.ask(*USUAL, SWITCHED_OFF)
    office.bob.ask(*USUAL)


def switchover(office: Office) -> Iterator[None]:
    leader = office.serving()
    other = next(each for each in office.nodes if each is not leader)
    leader.daemon.ask("transfer_leader", timeout=30, to=other.daemon.node_id)
    yield


def failover(office: Office) -> Iterator[None]:
    leader = office.serving().daemon
    leader.kill()
    yield
    leader.start()
    leader.wait_ready()


def night(office: Office) -> Iterator[None]:
    """Nothing in the office answers anybody, since only the server that is off is asked."""
    office.ann.ask(SWITCHED_OFF)
    office.bob.ask(SWITCHED_OFF)
    yield


def sleeping_clients(office: Office) -> Iterator[None]:
    """Both contractors fall asleep without a word, and the staff try to reach them."""
    sleepers = office.clients[2:]
    for each in sleepers:
        each.sh("ip link set eth0 down")
    for each in (office.ann, office.bob):
        each.ask("tcp:10.77.0.4:22", "tcp:10.77.0.5:22")
    yield
    for each in sleepers:
        each.sh("ip link set eth0 up")


def port_scan(office: Office) -> Iterator[None]:
    """bob scans the office and the tunnel, while ann only tries the server that is off."""
    office.ann.ask(SWITCHED_OFF)
    office.bob.ask()
    ports = ("22", "53", "80", "443", "445", "9700")
    scans = [office.bob.keep(*PROGRAM, "scan", each, *ports) for each in (OFFICE, TUNNEL)]
    yield
    for pid in scans:
        os.kill(pid, signal.SIGKILL)


def closed_ports(office: Office) -> Iterator[None]:
    """The hosts' refusals are the only answers."""
    for each in (office.ann, office.bob):
        each.ask(*(f"tcp:{server}:81" for server in SERVERS))
    yield


def firewall_reload(office: Office) -> Iterator[None]:
    office.serving().sh("nft flush ruleset")
    yield


PHASES = (switchover, failover, night, sleeping_clients, port_scan, closed_ports, firewall_reload)


def false_warnings(office: Office, seconds: float) -> set[str]:
    found, until = set(), time.monotonic() + seconds
    while time.monotonic() < until:
        found |= {said for code, said in office.warnings().items() if code in CODES}
        time.sleep(1)
    return found


def run(office: Office, minutes: float, seed: int) -> int:
    for name in ("ann", "bob"):
        office.leader.nefia(f"tunnel set {name} --group staff")
    office.leader.nefia("tunnel access allow staff any --default none --yes")
    office.leader.nefia(f"tunnel access allow contractors {SERVERS[0]} --port 22/tcp")
    for name in ("cat", "dan"):
        office.add_client(name, "--group contractors")
    chance, done, wrong = random.Random(seed), Counter(), 0
    until, waiting = time.monotonic() + 60 * minutes, []
    while time.monotonic() < until:
        waiting = waiting or chance.sample(PHASES, len(PHASES))
        phase = waiting.pop()
        steps = phase(office)
        next(steps)
        found = false_warnings(office, PHASE_SECONDS)
        next(steps, None)
        work(office)
        found |= false_warnings(office, 3)
        done[phase.__name__] += 1
        wrong += len(found)
        print(f"{phase.__name__}: {'; '.join(found) or 'no warning'}", flush=True)
    assert not office.alerted() & set(CODES), f"the chat was told {office.chat.posts}"
    office.inside.run("ip", "link", "set", "switch", "down")
    at_leisure(lambda: CODES[0] in office.warnings(), "status warns of a real outage")
    print(f"{wrong} false warnings in {minutes:g} minutes, with seed {seed}: {dict(done)}")
    return 1 if wrong else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory, Office(Path(directory)) as office:
        return run(office, options.minutes, options.seed)


if __name__ == "__main__":
    sys.exit(main())
