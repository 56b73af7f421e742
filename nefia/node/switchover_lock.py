"""Lets only one switchover run at a time.

An operator, the placement rule, the daemon's exit and the leader's own removal each stop the
services and pass the leadership on. If two did so at once, the one that failed would resign while
the other's target was still catching up. So each holds this lock from its first check to its end.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from nefia.api.remarks import Cause
from nefia.base.errors import ChangeInProgress, Conflict


class SwitchoverLock:
    def __init__(self) -> None:
        self.cause: Cause | None = None
        """The cause of the switchover that holds the lock, or None."""
        self._lock = trio.Lock()
        self._released = trio.Event()
        self._preparation: trio.CancelScope | None = None
        self._why_called_off = ""

    def require_free(self) -> None:
        """Raise ChangeInProgress while a switchover runs."""
        if self._lock.locked():
            raise ChangeInProgress(
                "another switchover has not finished yet",
                hint="wait for it; if it waits for jobs, nefia cluster transfer-leader --cancel "
                "calls it off, and nefia queue cancel ends a job",
            )

    @asynccontextmanager
    async def held(self, cause: Cause, *, waits: bool = False) -> AsyncIterator[None]:
        """Hold the lock for the block. Raises like `require_free`, unless the caller `waits`."""
        if waits:
            await self._lock.acquire()
        else:
            self.require_free()
            self._lock.acquire_nowait()
        self.cause = cause
        self._released = trio.Event()
        try:
            yield
        finally:
            self.cause = None
            self._released.set()
            self._lock.release()

    @contextmanager
    def preparation(self) -> Iterator[None]:
        """Mark the holder's steps before any service stops. `call_off` makes it raise Conflict."""
        scope = self._preparation = trio.CancelScope()
        try:
            with scope:
                yield
        finally:
            self._preparation = None
            if scope.cancel_called:  # Even if the block has ended without a further checkpoint.
                raise Conflict(f"the switchover was called off: {self._why_called_off}")

    def call_off(self, why: str) -> bool:
        """End the switchover's `preparation`. Return False if it is not in that phase."""
        if self._preparation is None:
            return False
        self._why_called_off = why
        self._preparation.cancel()
        return True

    async def until_released(self) -> None:
        """Wait for the present holder alone. Another one may follow it at once."""
        if self.cause:
            await self._released.wait()
