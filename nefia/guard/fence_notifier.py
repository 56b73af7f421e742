"""How the guard learns that its daemon's process has ended, and tells the other members."""

from __future__ import annotations

import select
import socket
from collections.abc import Sequence

from nefia.base.linux import pidfd_open
from nefia.base.system import pid_behind, send_datagrams
from nefia.guard.logger import GuardLog

MAX_RECIPIENTS = 64


class FenceNotifier:
    """Datagrams without an answer. Sending never waits: what does not go is lost."""

    def __init__(self, log: GuardLog) -> None:
        self._log = log
        self._recipients: list[tuple[str, int]] = []

    def know(self, recipients: Sequence[tuple[str, int]]) -> None:
        """IP addresses and ports; those that are told from now on."""
        self._recipients = list(recipients[:MAX_RECIPIENTS])

    def tell(self, secret: bytes) -> None:
        if trouble := send_datagrams(secret, self._recipients):
            self._log.warning("proof_not_sent", reason=trouble)


def process_behind(connection: socket.socket) -> int | None:
    """A pidfd of the process that has made the other end: readable once it has ended, with all its
    threads. None if there is no telling; a number that is another's by now only ends later."""
    try:
        return pidfd_open(pid_behind(connection))
    except OSError:
        return None


def has_ended(pidfd: int) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))
