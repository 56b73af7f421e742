"""When the guard gives away the secret of a tenure, which proves that it is over (SPEC 9).

Only when both are certain: nothing of the tenure is left, clean-up included, and the process of
its daemon has ended, which may have run services of its own until then. What it proves stays true
for ever, so it may be sent again; after `PROOF_SECONDS` it is of no use, as successors no longer
wait, and the guard may go.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from attrs import define

from nefia.base.commitment import pledge_of
from nefia.guard.effects import SendProof

PROOF_SECONDS = 0.5
"""Counted from the end of the tenure: how long the daemon's end is awaited, and the secret sent."""
FIRST_PAUSE_SECONDS = 0.02
"""Until it is sent again; it doubles each time."""


@define(eq=False)
class TenureProof:
    """Of the newest tenure. `_secret` is empty when there is nothing to prove, or not any more.

    `due`: when `tick` is, infinity if nothing is. `new_secret` makes one that nobody can guess.
    """

    new_secret: Callable[[], bytes]
    due: float = math.inf
    _secret: bytes = b""
    _is_over: bool = False
    _has_daemon: bool = False
    _until: float = math.inf
    _pause: float = FIRST_PAUSE_SECONDS

    def daemon_comes(self) -> None:
        """Whatever the one before it had: of its end nothing will be heard any more."""
        self.discard()
        self._has_daemon = True

    def tenure_begins(self) -> str:
        """Returns the pledge for it. Each has its own, also one that follows in the same term."""
        self.discard()
        self._secret = self.new_secret()
        self._pause = FIRST_PAUSE_SECONDS
        return pledge_of(self._secret)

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
        """Prove nothing of this tenure."""
        self._secret, self._is_over, self.due = b"", False, math.inf

    def tick(self, now: float) -> list[SendProof]:
        """What is to be sent now."""
        if self._has_daemon or now >= self._until:
            self.discard()
            return []
        self.due = now + self._pause
        self._pause *= 2
        return [SendProof(self._secret)]
