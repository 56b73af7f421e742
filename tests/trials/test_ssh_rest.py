"""SSH sessions survive failovers, a screenful of output, and then a rest.

A third of the sessions begin before each of a switchover, a kill and a power loss, so they are
inherited three times, twice or once. Each then types, lists a directory, and sleeps. The server
speaks first after that, so a hub that has forgotten the session resets it.
"""

import socket
import time

from tests.lab.hosts import needs
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.moves import Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS, start_sshd
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard
from tests.waiting import LIMIT_SECONDS

pytestmark = [needs_wireguard, needs(*SSH_PROGRAMS)]

SESSIONS = 20
EVENTS = ("switchover", "kill", "power loss")
DEFAULT_UNACKNOWLEDGED_SECONDS = 300
"""The kernel keeps an entry for this long while it believes that data is unacknowledged."""
REST_FACTOR = 1.2
ANSWER_SECONDS = 30.0


def type_in(keyboard: socket.socket, command: str) -> None:
    """Have the shell say `done` after the command. The terminal's echo does not have that word."""
    keyboard.sendall(f"{command}; echo do''ne\n".encode())


def is_done(keyboard: socket.socket, deadline: float) -> bool:
    screen = b""
    while b"done\r\n" not in screen:
        keyboard.settimeout(max(deadline - time.monotonic(), 0.1))
        try:
            if not (output := keyboard.recv(1 << 16)):
                return False
        except OSError:
            return False
        screen = screen[-8:] + output
    return True


def test_inherited_sessions_outlast_the_timeout_for_unacknowledged_data(workdir, sized):
    timeout = sized(30, 30, DEFAULT_UNACKNOWLEDGED_SECONDS)
    rest_seconds = round(REST_FACTOR * timeout)

    def set_timeouts(machine: Machine) -> None:
        for name in ("unacknowledged", "max_retrans"):
            machine.host.run(
                "sysctl", "-qw", f"net.netfilter.nf_conntrack_tcp_timeout_{name}={timeout}"
            )

    with Site(workdir, namespaces(), network=DUAL_STACK) as site:
        hub = OfficeHub(site)
        hub.form(*hub.services(nat_source=VIRTUAL_IP))
        site.at_boot(set_timeouts)
        site.add_client(HUB_IN_TUNNEL, on=hub.laptops[1].host)
        start_sshd(hub.server, workdir)
        sessions = []
        for number, event in enumerate(EVENTS):
            sessions += [
                site.add(hub.ssh("sh", "-tt")) for _ in range(number, SESSIONS, len(EVENTS))
            ]
            hub.await_endpoints()
            hub.await_copies(len(sessions))
            with Moves(site).after(event):
                pass
            site.settle()

        term = site.serving().status()["term"]
        for keyboard in sessions:
            for line in ("true", "true", "ls -l /usr/bin"):
                type_in(keyboard, line)
                assert is_done(keyboard, time.monotonic() + LIMIT_SECONDS), "lost in a failover"
            type_in(keyboard, f"sleep {rest_seconds}")
        deadline = time.monotonic() + rest_seconds + ANSWER_SECONDS
        assert sum(is_done(each, deadline) for each in sessions) == SESSIONS, "lost in the rest"
        assert site.serving().status()["term"] == term, "another failover has renewed the entries"
