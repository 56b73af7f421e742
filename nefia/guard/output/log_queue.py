"""The lines of output that wait for the log, and the limit on their rate.

By default, journald takes 10,000 lines from a unit in 30 s, and then drops all of its lines, the
guard's own events too. So the guard stays below that limit in *any* 30 s, and counts what it drops.
The shipped unit raises journald's limit too, for the lines that pile up while journald is blocked.
A token bucket could not allow both a burst of 5,000 lines and 200 lines a second.
"""

from collections import Counter, deque
from collections.abc import Sequence
from typing import NamedTuple

from nefia.guard.output.lines import Masking

WINDOW_SECONDS = 30.0
MAX_LINES = 9_000
"""The most lines in one window, for all services together."""
MAX_LINES_OF_SERVICE = 7_000
"""The most lines of one service, so that its flood leaves room for the others."""
BYTES_OF_A_LINE = 1024
"""A long line counts once more for each this many bytes, which limits the memory and the disk."""


class Waiting(NamedTuple):
    """A line that is not masked yet."""

    service: str
    line: bytes
    mask: Masking


class _Logged(NamedTuple):
    time: float
    service: str
    weight: int


class LogQueue:
    """A line counts against the limits from its arrival until one window after it was logged.

    So the limits also bound the queue while the log is blocked, and hold when it opens again.
    """

    def __init__(self) -> None:
        self.dropped: Counter[str] = Counter()
        """The lines that were dropped, by service. Whoever reports them removes them."""
        self._waiting: deque[Waiting] = deque()
        self._logged: deque[_Logged] = deque()
        """The lines of the last window, oldest first."""
        self._weights: Counter[str] = Counter()
        """The weight of the waiting and the logged lines, by service."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, now: float, service: str, lines: Sequence[bytes], mask: Masking) -> None:
        """Queue as many of the lines as the limits allow, and count the rest."""
        self._forget(now - WINDOW_SECONDS)
        room = min(MAX_LINES - self._weights.total(), MAX_LINES_OF_SERVICE - self._weights[service])
        for number, line in enumerate(lines):
            weight = _weight(line)
            if weight > room:
                self.dropped[service] += len(lines) - number
                return
            room -= weight
            self._weights[service] += weight
            self._waiting.append(Waiting(service, line, mask))

    def take(self, now: float) -> Waiting:
        """Remove the oldest line, which is logged now."""
        waiting = self._waiting.popleft()
        self._logged.append(_Logged(now, waiting.service, _weight(waiting.line)))
        return waiting

    def give_up(self) -> None:
        """Count the waiting lines as dropped, since the guard exits."""
        self.dropped.update(waiting.service for waiting in self._waiting)
        self._waiting.clear()

    def _forget(self, before: float) -> None:
        while self._logged and self._logged[0].time < before:
            _, service, weight = self._logged.popleft()
            self._weights[service] -= weight


def _weight(line: bytes) -> int:
    return 1 + len(line) // BYTES_OF_A_LINE
