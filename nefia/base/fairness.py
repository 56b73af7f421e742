"""Keeps tasks with much work from starving the others on the event loop."""

import math

import trio

LONG_TURN_SECONDS = 0.04
MAX_REST_SECONDS = 0.25


async def turn(line: trio.Semaphore) -> None:
    """Wait for a turn before doing something slow.

    The value of `line` is the number of tasks that may proceed in one round of the event loop.
    """
    await acquire_at_once(line)
    try:
        await trio.lowlevel.checkpoint()
    finally:
        line.release()


async def acquire_at_once(semaphore: trio.Semaphore) -> None:
    """Acquire a semaphore. If it is free, this saves a round of the event loop."""
    try:
        semaphore.acquire_nowait()
    except trio.WouldBlock:
        await semaphore.acquire()


class YieldBudget:
    """Limits the work that all its users together do before they yield to the event loop.

    Many small jobs block the loop as long as one large job does, so work is counted in bytes, or an
    equivalent in bytes. A turn that still took long is followed by an equally long sleep, because a
    heartbeat and its reply need several rounds of the loop. `sleeps=False` omits that sleep.
    """

    def __init__(self, round_bytes: int, *, sleeps: bool = True) -> None:
        self._sleeps = sleeps
        self._round_bytes = self._left_bytes = round_bytes
        self._turns = trio.Semaphore(1)
        self._renewed_at = -math.inf

    def covers(self, size_bytes: int) -> bool:
        """Deduct `size_bytes` and return True if the budget covers it. Otherwise await
        `renewed`.
        """
        if size_bytes > self._left_bytes:
            return False
        self._left_bytes -= size_bytes
        return True

    def charge(self, size_bytes: int) -> None:
        """Deduct work that turned out larger than expected."""
        self._left_bytes -= size_bytes

    async def renewed(self) -> None:
        """Yield, then refill the budget. The caller may then do one job of any size.

        That job is not deducted, so that small jobs do not wait behind large ones.
        """
        arrived_at = trio.current_time()
        async with self._turns:
            await trio.lowlevel.checkpoint()
            took_seconds = trio.current_time() - max(arrived_at, self._renewed_at)
            if self._sleeps and took_seconds > LONG_TURN_SECONDS:
                await trio.sleep(min(took_seconds, MAX_REST_SECONDS))
        self._renewed_at = trio.current_time()
        self._left_bytes = self._round_bytes

    async def renew_for(self, size_bytes: int) -> None:
        """Renew the budget unless it covers `size_bytes`, so that a series of jobs is not split."""
        if self._left_bytes < min(size_bytes, self._round_bytes):
            await self.renewed()

    async def spend(self, size_bytes: int) -> None:
        """Wait until `size_bytes` of work may be done. This is no checkpoint if it need not
        wait.
        """
        if not self.covers(size_bytes):
            await self.renewed()
