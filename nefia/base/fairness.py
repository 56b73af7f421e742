"""How those who want much of the event loop let others come between."""

from __future__ import annotations

import math

import trio

LONG_TURN_SECONDS = 0.04
MAX_REST_SECONDS = 0.25


async def turn(line: trio.Semaphore) -> None:
    """Wait for it, before something is done that takes long.

    `line` has as many places as may go on in one round of the event loop, whoever they are.
    """
    async with line:
        await trio.lowlevel.checkpoint()


class YieldBudget:
    """Turns for work of any size: much that is small holds up others as one large thing does.

    So much may be done, by all together, before somebody has to let the event loop go round. Work
    is counted in bytes, or what it is worth in them. A turn that has taken long all the same is
    followed by a rest as long: a heartbeat and its answer need several rounds.
    """

    def __init__(self, round_bytes: int) -> None:
        self._round_bytes = self._left_bytes = round_bytes
        self._line = trio.Semaphore(1)
        self._renewed_at = -math.inf

    def covers(self, size_bytes: int) -> bool:
        """Whether so much may be done at once; it is taken off then. If not: `renewed`."""
        if size_bytes > self._left_bytes:
            return False
        self._left_bytes -= size_bytes
        return True

    def charge(self, size_bytes: int) -> None:
        """For what has turned out to be more work than it seemed."""
        self._left_bytes -= size_bytes

    async def renewed(self) -> None:
        """Wait for a turn, in which one thing of any size may be done. That one is not taken off,
        so that who wants little does not wait behind those who want much."""
        came_at = trio.current_time()
        async with self._line:
            await trio.lowlevel.checkpoint()
            took_seconds = trio.current_time() - max(came_at, self._renewed_at)
            if took_seconds > LONG_TURN_SECONDS:
                await trio.sleep(min(took_seconds, MAX_REST_SECONDS))
        self._renewed_at = trio.current_time()
        self._left_bytes = self._round_bytes

    async def spend(self, size_bytes: int) -> None:
        """Return when so much may be done; no checkpoint if that is at once."""
        if not self.covers(size_bytes):
            await self.renewed()
