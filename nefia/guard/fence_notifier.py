"""Sends the proof that a tenure is over to the other members, by UDP.

A *tenure* is one period in which this node may run the services. The proof is a secret whose hash
the other members know (`base.commitment`). With it, the next leader need not wait for the old lease
to run out. `fence_proof` decides when to send it.
"""

from collections.abc import Sequence

from nefia.base.system import send_datagrams
from nefia.guard.logger import GuardLog

MAX_PEERS = 64


class FenceNotifier:
    """Sends datagrams that get no answer. It never blocks: unsendable ones are lost."""

    def __init__(self, log: GuardLog) -> None:
        self._log = log
        self._peers: list[tuple[str, int]] = []

    def set_peers(self, peers: Sequence[tuple[str, int]]) -> None:
        """Set the IP addresses and ports of the other members."""
        self._peers = list(peers[:MAX_PEERS])

    def send(self, secret: bytes) -> None:
        if error := send_datagrams(secret, self._peers):
            self._log.warning("proof_not_sent", reason=error)
