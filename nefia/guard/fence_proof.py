"""Decides when the guard reveals a tenure's secret, which proves that the tenure is over.

A *tenure* is one period in which this node may run the services. At its start the guard makes a
secret, and the daemon replicates the secret's hash, the *commitment*. If the daemon crashes, a
successor that receives the secret can start the services without waiting for the lease to run out.

The secret is revealed only when two things are certain. Nothing of the tenure is left, including
its clean-up. And the daemon's process has ended, since it may have run services of its own until
then. Both stay true for ever, so the secret may be sent repeatedly. After `PROOF_SECONDS` no
successor waits for it any more, and the guard may exit.
"""

import math
from collections.abc import Callable

from attrs import define

from nefia.base.commitment import commitment_of
from nefia.guard.effects import SendProof

PROOF_SECONDS = 0.5
"""How long after a tenure the guard waits for the daemon's exit and sends the secret."""
FIRST_PAUSE_SECONDS = 0.02
"""The pause before the secret is sent again. It doubles each time."""


@define(eq=False)
class TenureProof:
    """The proof for the newest tenure."""

    new_secret: Callable[[], bytes]
    """Returns a secret that nobody can guess."""
    due: float = math.inf
    """The time at which `tick` is due, or infinity."""
    _secret: bytes = b""
    """Empty when there is nothing to prove."""
    _is_over: bool = False
    """Nothing of the tenure is left."""
    _has_daemon: bool = False
    """The process of the last daemon has not ended yet."""
    _until: float = math.inf
    """The time at which the secret is discarded."""
    _pause: float = FIRST_PAUSE_SECONDS

    def daemon_connected(self) -> None:
        """Note a new daemon. The last one's exit is no longer observed, so its proof is dropped."""
        self.discard()
        self._has_daemon = True

    def tenure_begins(self) -> str:
        """Make a secret, and return its commitment. Each tenure has its own, even within one
        term.
        """
        self.discard()
        self._secret = self.new_secret()
        self._pause = FIRST_PAUSE_SECONDS
        return commitment_of(self._secret)

    def tenure_over(self, now: float) -> None:
        if self._secret:
            self._is_over = True
            self._until = now + PROOF_SECONDS
            self.due = self._until if self._has_daemon else now

    def daemon_ended(self, now: float) -> None:
        self._has_daemon = False
        if self._is_over:
            self.due = now

    def discard(self) -> None:
        """Forget the secret, so that this tenure is never proven."""
        self._secret, self._is_over, self.due = b"", False, math.inf

    def tick(self, now: float) -> list[SendProof]:
        """Return the proofs to send now."""
        if self._has_daemon or now >= self._until:
            self.discard()
            return []
        self.due = now + self._pause
        self._pause *= 2
        return [SendProof(self._secret)]
