"""Finds the caller's event loop. Neither library is imported unless the program runs it."""

import sys

from nefia.client.event_loops import EventLoop


def running_loop() -> EventLoop:
    """Trio comes first, because it can run as a guest of asyncio."""
    trio = sys.modules.get("trio")
    if trio and trio.lowlevel.in_trio_task():
        from nefia.client.trio_loop import TrioLoop

        return TrioLoop()
    from nefia.client.asyncio_loop import AsyncioLoop

    return AsyncioLoop()
