"""The daemon as a process: its start, its service manager, and when Python looks for garbage."""

from __future__ import annotations

import ctypes
import gc
import os
import stat
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import trio

from nefia.base.errors import InvalidConfiguration, Permission
from nefia.base.system import notify_manager
from nefia.config import Config

PULSES_PER_WATCHDOG = 3
"""How often the daemon proves that it goes on within the time that it is given."""

M_MMAP_THRESHOLD, M_ARENA_MAX = -3, -8
"""Of malloc.h, for mallopt(3)."""
MAPPED_BYTES = 1 << 20
"""Larger buffers go back to the kernel when they are freed. By itself glibc keeps those of up to
32 MiB once it has seen one, and so whatever somebody has made a node hold for a moment."""
ARENAS = 1
"""A snapshot is loaded in a thread. With an arena of its own, that thread could not reuse what the
event loop has freed, nor the other way round; and each arena takes 64 MiB of address space."""
SWITCH_INTERVAL_SECONDS = 0.0005
"""A thread that has waited for the disk gets the interpreter back from a busy event loop within so
long; Python's own 5 ms would be longer than the write."""
YOUNG_OBJECTS = 20_000
"""Collected when so many more were made than went; under a millisecond."""
MIDDLE_COLLECTIONS = 10
NO_FULL_COLLECTIONS = 1_000_000

FULL_COLLECTION_SECONDS = 600.0


def start(config: Config) -> int:
    """Run the daemon until it is told to stop; returns the exit code. Raises NefiaError."""
    require_assertions()
    make_state_dir(config)
    from nefia.daemon import logs

    logs.configure(os.environ)  # before anything else imports structlog
    from nefia.daemon.daemon import run

    return run(config)


def require_assertions() -> None:
    if not __debug__:
        raise InvalidConfiguration(
            "nefia does not run with python -O: its assertions are part of its safety"
        )


def make_state_dir(config: Config) -> None:
    try:
        config.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = config.state_dir.stat()
    except OSError as error:
        raise Permission(
            f"cannot use the state directory {config.state_dir}: {error.strerror}",
            hint="create it for this user, or name another with --state-dir",
        ) from error
    if found.st_uid not in (0, os.geteuid()):  # made by another since the configuration was read
        raise Permission(
            f"the state directory {config.state_dir} belongs to the user {found.st_uid}",
            hint=f"chown {os.geteuid()} {config.state_dir}",
        )
    mode = stat.S_IMODE(found.st_mode)
    if mode & 0o022:
        raise Permission(
            f"others may write into the state directory {config.state_dir} (mode {mode:04o})",
            hint=f"chmod 0700 {config.state_dir}",
        )


class ServiceManager:
    """sd_notify(3) and its watchdog. Without `$NOTIFY_SOCKET` nobody listens, nothing is sent."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        self._watchdog_seconds = _watchdog_seconds(environ) if self._address else None

    def tell(self, *assignments: str) -> None:
        notify_manager(self._address, *assignments)

    async def feed_watchdog(self, pulse: Callable[[], Awaitable[None]]) -> None:
        """As long as `pulse` returns in time, keep the manager from ending this process.

        Not a timer that runs beside what it should watch: without a pulse nothing is sent.
        """
        if self._watchdog_seconds is None:
            return
        period_seconds = self._watchdog_seconds / PULSES_PER_WATCHDOG
        while True:
            with trio.move_on_after(period_seconds) as patience:
                await pulse()
                self.tell("WATCHDOG=1")
            if not patience.cancelled_caught:
                await trio.sleep(period_seconds)


def _watchdog_seconds(environ: Mapping[str, str]) -> float | None:
    """sd_watchdog_enabled(3): None if there is none, or it is meant for another process."""
    microseconds = environ.get("WATCHDOG_USEC", "")
    if not microseconds.isdecimal() or int(microseconds) == 0:
        return None
    if environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    return int(microseconds) / 1e6


# Python's cyclic collector, kept out of the way of a large state and of a busy loop. Left to itself
# it looks at 700 new objects at a time, most of them about to go anyway, which took a fifth of the
# time of a busy leader, and at times at all objects there are: 60-87 ms for 300,000 tasks. What a
# node holds for long is not cyclic, so looking rarely loses nothing.


def tune_interpreter() -> None:
    """Once a process, when it has imported what it needs: that lasts, and is never looked at."""
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, MIDDLE_COLLECTIONS, NO_FULL_COLLECTIONS)
    with suppress(AttributeError):  # another C library than glibc
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES)
        mallopt(M_ARENA_MAX, ARENAS)


def settle_objects() -> None:
    """What has just been loaded lasts: it is never looked at again."""
    gc.collect()
    gc.freeze()


async def collect_at_leisure(may_pause: Callable[[], bool]) -> None:
    """Now and then look at everything, while `may_pause` says that nobody waits for this node."""
    while True:
        await trio.sleep(FULL_COLLECTION_SECONDS)
        if may_pause():
            settle_objects()
