"""Counts the SSH sessions that survive failovers, a screenful of output, and then a rest.

    python -m tests.trials.ssh_rest [--sessions 20] [--release COMMIT] [--unacknowledged SECONDS]

It needs root, sshd and WireGuard. A third of the sessions begin before each of a switchover, a kill
and a power loss, so they are inherited three times, twice or once. Each then types, lists a
directory, and sleeps. The server speaks first after that, so a hub that has forgotten the session
resets it. The exit status is 1 if a session is lost.
"""

from __future__ import annotations

import argparse
import socket
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.end_to_end.office import IPV4, NefiaOffice
from tests.lab.daemon import PATIENT
from tests.lab.ssh import ssh, start_sshd
from tests.waiting import LIMIT_SECONDS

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


def survivors(office: NefiaOffice, count: int, rest_seconds: int) -> int:
    with ExitStack() as stack:
        sessions: list[socket.socket] = []
        for number, event in enumerate(EVENTS):
            if number:
                office.repair()
            share = range(number, count, len(EVENTS))
            sessions += [stack.enter_context(ssh(office, "sh", "-tt")) for _ in share]
            office.await_endpoints(1)
            office.await_copies(len(sessions))
            office.cause(event)
        office.repair()
        term = office.leader.status()["term"]
        for keyboard in sessions:
            for command in ("true", "true", "ls -l /usr/bin"):
                type_in(keyboard, command)
                assert is_done(keyboard, time.monotonic() + LIMIT_SECONDS), "lost in a failover"
            type_in(keyboard, f"sleep {rest_seconds}")
        deadline = time.monotonic() + rest_seconds + ANSWER_SECONDS
        alive = sum(is_done(keyboard, deadline) for keyboard in sessions)
        assert office.leader.status()["term"] == term, "another failover has renewed the entries"
        return alive


class ForgetfulOffice(NefiaOffice):
    """Its hubs' kernels have this timeout for unacknowledged data."""

    unacknowledged_seconds = DEFAULT_UNACKNOWLEDGED_SECONDS

    def settle(self) -> None:
        super().settle()
        if self.unacknowledged_seconds != DEFAULT_UNACKNOWLEDGED_SECONDS:
            for host in self.hosts:
                for name in ("unacknowledged", "max_retrans"):
                    key = f"net.netfilter.nf_conntrack_tcp_timeout_{name}"
                    host.run("sysctl", "-qw", f"{key}={self.unacknowledged_seconds}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sessions", type=int, default=20)
    parser.add_argument("--release", metavar="COMMIT", help="run this release, from 0.5.0 on")
    parser.add_argument(
        "--unacknowledged",
        type=int,
        default=DEFAULT_UNACKNOWLEDGED_SECONDS,
        metavar="SECONDS",
        help="shorten the kernel's timeout, and the rest with it",
    )
    options = parser.parse_args()
    rest_seconds = round(REST_FACTOR * options.unacknowledged)
    with tempfile.TemporaryDirectory() as directory:
        office = ForgetfulOffice(
            Path(directory), raft=PATIENT, release=options.release, nat_source=IPV4.virtual_ip
        )
        office.unacknowledged_seconds = options.unacknowledged
        with office:
            start_sshd(office)
            office.connect(0)
            alive = survivors(office, options.sessions, rest_seconds)
    print(f"{alive} of {options.sessions} sessions have survived a rest of {rest_seconds} s.")
    return int(alive < options.sessions)


if __name__ == "__main__":
    sys.exit(main())
