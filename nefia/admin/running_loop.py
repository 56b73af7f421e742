"""Finds the caller's event loop. Neither library is imported unless the program runs it."""

import sys

from nefia.admin.event_loops import EventLoop


def running_loop() -> EventLoop:
    """Trio comes first, because it can run as a guest of asyncio."""
    trio = sys.modules.get("trio")
    if trio and trio.lowlevel.in_trio_task():
        from nefia.admin.trio_loop import TrioLoop

        return TrioLoop()
    from nefia.admin.asyncio_loop import AsyncioLoop

    return AsyncioLoop()
