"""Runs a real share fence on a host, with the test playing its daemon."""

import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from nefia.guard.share_fence import protocol
from nefia.guard.share_fence.protocol import Answer, Renew, Request, Status, ToFence, View
from nefia.linux.syscalls import boottime
from tests import ROOT
from tests.lab.hosts import Host
from tests.waiting import LIMIT_SECONDS, repeating, until

NAME = "test"
PROGRAM = """
import sys
from nefia.guard.share_fence import __main__, discard, fence
{change}
sys.exit(__main__.main(sys.argv[1:]))
"""
LEASE_SECONDS = 1.0


def view(term: int, *, tenure: int) -> View:
    return View("cluster", epoch=0, term=term, tenure_term=tenure)


class Fence:
    """`change` is Python that runs in the fence first, as to remove one of its steps."""

    def __init__(
        self, host: Host, log: Path, change: str = "", prefix: tuple[str, ...] = ()
    ) -> None:
        self.status = Status()
        self._seqs = count(1)
        self._path = f"/proc/{host.pid}/root{protocol.socket_of(NAME)}"
        python = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-c", PROGRAM.format(change=change))
        self.pid = host.keep(*prefix, *python, NAME, output=log)
        self.connect()

    def connect(self) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        until(lambda: self.socket.connect_ex(self._path) == 0, "the fence listens")
        self.socket.settimeout(LIMIT_SECONDS)

    def send(self, message: ToFence) -> None:
        self.socket.send(protocol.encode(message))

    def ask(self, make: Callable[[int], Request]) -> Answer:
        self.send(make(next(self._seqs)))
        while not isinstance(message := self._receive(), Answer):
            pass
        return message

    def await_status(self, condition: Callable[[Status], object], seconds=LIMIT_SECONDS) -> None:
        until(lambda: self._receive() and condition(self.status), "the fence's status", seconds)

    def _receive(self) -> Answer | Status:
        message = protocol.from_fence.decode(self.socket.recv(protocol.MAX_MESSAGE_BYTES))
        if isinstance(message, Status):
            self.status = message
        return message

    @contextmanager
    def leading(self, known: View) -> Iterator[None]:
        """Renew the lease during the block."""

        def renew() -> None:
            with suppress(OSError):  # A test may kill the fence.
                self.send(Renew(known, boottime() + LEASE_SECONDS))

        renew()
        with repeating(renew, LEASE_SECONDS / 5):
            yield
