"""How those who want much of the event loop let others come between."""

from __future__ import annotations

import trio


async def turn(line: trio.Semaphore) -> None:
    """Wait for it, before something is done that takes long.

    `line` has as many places as may go on in one round of the event loop, whoever they are.
    """
    async with line:
        await trio.lowlevel.checkpoint()


class Allowance:
    """Turns for work of any size: much that is small holds up others as one large thing does.

    So much may be done, by all together, before somebody has to let the event loop go round. Work
    is counted in bytes, or what it is worth in them, and not timed: simulations repeat themselves.
    """

    def __init__(self, round_bytes: int) -> None:
        self._round_bytes = self._left_bytes = round_bytes
        self._line = trio.Semaphore(1)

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
        await turn(self._line)
        self._left_bytes = self._round_bytes

    async def spend(self, size_bytes: int) -> None:
        """Return when so much may be done; no checkpoint if that is at once."""
        if not self.covers(size_bytes):
            await self.renewed()
