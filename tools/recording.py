"""Record the README's animation: an SSH session goes on while the hub's machine loses power.

python -m tools.recording [FILE]

It needs root, sshd, WireGuard and the font DejaVu Sans Mono. The daemons have their default
timeouts. The panes show what the programs printed, at the time at which it arrived, so run this on
an idle machine. If the session loses any output, nothing is written.
"""

import argparse
import shlex
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

from benchmarks.connections import AGE_SECONDS
from benchmarks.measure import TUNNEL_PROGRAMS, require_programs
from tests import ROOT
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.network import DUAL_STACK
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS, start_sshd
from tools.film import GREEN, RED, Film, Pane

PROMPT = "server$ "
COUNT = 75
COUNTER = f"for i in $(seq {COUNT}); do printf '%4d' $i; sleep 0.1; done; echo"
KEY_SECONDS = 0.02


def read_to_prompt(keyboard: socket.socket, pane: Pane) -> None:
    output = ""
    while not output.endswith(PROMPT):
        received = keyboard.recv(1 << 12).decode()
        assert received, "the SSH session has ended"
        pane.print(received.replace("\r", ""))
        output += received


def type_in(keyboard: socket.socket, command: str) -> None:
    for key in f"{command}\n":
        keyboard.sendall(key.encode())
        time.sleep(KEY_SECONDS)


def show_members(node: Machine, pane: Pane) -> None:
    done = node.cli("members")
    assert done.returncode == 0, done.stderr
    pane.clear()
    pane.print(f"{node.node_id}$ nefia members\n{done.stdout}")


def longest_pause(pane: Pane, since: float) -> float:
    """Return the longest time without output, of those that ended after `since`."""
    times = [each.at for each in pane.states]
    return max(later - earlier for earlier, later in pairwise(times) if later > since)


def record(site: Site, keyboard: socket.socket, film: Film) -> float:
    """Play the scene, and return how long the session paused."""
    session = film.pane("A laptop's SSH session to an office server, through the VPN", rows=6)
    cluster = film.pane("The hub's three machines", rows=5)
    old = site.serving()
    standby = site.others(old)[0]
    read_to_prompt(keyboard, session)
    show_members(standby, cluster)
    film.say(f"The VPN runs on {old.node_id}.")
    with ThreadPoolExecutor(1) as thread:
        output = thread.submit(read_to_prompt, keyboard, session)
        type_in(keyboard, COUNTER)
        time.sleep(AGE_SECONDS)
        film.say(f"{old.node_id} loses power.", RED)
        failed_at = time.monotonic()
        old.switch_off()
        took_over = f"{old.node_id} has lost power. The VPN now runs on {site.serving().node_id}."
        film.say(took_over, GREEN)
        show_members(standby, cluster)
        output.result()
    numbers = session.states[-1].text.splitlines()[1].split()
    assert numbers == [str(number + 1) for number in range(COUNT)], numbers
    pause = longest_pause(session, failed_at)
    film.say(f"{old.node_id} is gone. The same session went on after {pause:.1f} s.", GREEN)
    return pause


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("file", nargs="?", type=Path, default=ROOT / "docs/failover.gif")
    file = parser.parse_args().file
    require_programs(TUNNEL_PROGRAMS | SSH_PROGRAMS)
    film = Film()
    with (
        tempfile.TemporaryDirectory() as directory,
        Site(Path(directory), namespaces(raft={}), network=DUAL_STACK) as site,
    ):
        hub = OfficeHub(site).form()
        start_sshd(hub.server, hub.directory)
        with hub.ssh(shlex.join(["env", f"PS1={PROMPT}", "sh"]), "-tt") as keyboard:
            hub.await_endpoints()
            hub.await_copies(1)
            pause = record(site, keyboard, film)
    film.save(file)
    print(f"The session paused for {pause:.2f} s. {file} has {file.stat().st_size // 1000} kB.")


if __name__ == "__main__":
    main()
