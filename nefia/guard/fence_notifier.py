"""How the guard learns that its daemon's process has ended, and tells the other members."""

from __future__ import annotations

from collections.abc import Sequence

from nefia.base.system import send_datagrams
from nefia.guard.logger import GuardLog

MAX_PEERS = 64


class FenceNotifier:
    """Datagrams without an answer. Sending never waits: what does not go is lost."""

    def __init__(self, log: GuardLog) -> None:
        self._log = log
        self._peers: list[tuple[str, int]] = []

    def set_peers(self, peers: Sequence[tuple[str, int]]) -> None:
        """IP addresses and ports; those that are told from now on."""
        self._peers = list(peers[:MAX_PEERS])

    def send(self, secret: bytes) -> None:
        if error := send_datagrams(secret, self._peers):
            self._log.warning("proof_not_sent", reason=error)
