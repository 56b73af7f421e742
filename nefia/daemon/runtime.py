"""The daemon's process environment: its state directory, systemd, and the garbage collector."""

import ctypes
import gc
import os
import shlex
import stat
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import count

import trio

from nefia.base.errors import InvalidConfiguration, Permission
from nefia.base.footprint import free_memory, freeze_objects
from nefia.base.system import notify_manager
from nefia.config import Config

PULSES_PER_WATCHDOG = 3
"""How often the daemon feeds systemd's watchdog within one watchdog timeout."""

M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
"""The constants of malloc.h for mallopt(3)."""
MAPPED_BYTES = 1 << 20
"""Buffers larger than this go back to the kernel when they are freed. By default glibc raises this
threshold up to 32 MiB, so that a brief burst of large requests would hold memory for good."""
ARENAS = 1
"""A snapshot is loaded in a thread. With its own arena, that thread could not reuse memory that the
event loop has freed, nor the other way round. Each arena also takes 64 MiB of address space."""
SWITCH_INTERVAL_SECONDS = 0.0005
"""How soon a thread that has waited for the disk gets the interpreter back from a busy event loop.
Python's default of 5 ms would be longer than the write itself."""
YOUNG_OBJECTS = 20_000
"""The net number of new objects that triggers a collection, which then takes under a
millisecond.
"""
MIDDLE_COLLECTIONS = 10
NO_FULL_COLLECTIONS = 1_000_000

COLLECTION_SECONDS = 30.0
"""Each refused dial leaves a cycle in Trio. Waiting until `YOUNG_OBJECTS` have piled up would
cost megabytes, so the daemon also collects by the clock."""
COLLECTIONS_PER_FREEZE = 20
SMALL_STATE_BYTES = 4 << 20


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
    if found.st_uid not in (0, os.geteuid()):  # Another user may have created it meanwhile.
        raise Permission(
            f"the state directory {config.state_dir} belongs to the user {found.st_uid}",
            hint=f"chown {os.geteuid()} {shlex.quote(str(config.state_dir))}",
        )
    mode = stat.S_IMODE(found.st_mode)
    if mode & 0o022:
        raise Permission(
            f"other users can write to the state directory {config.state_dir} (mode {mode:04o})",
            hint=f"chmod 0700 {shlex.quote(str(config.state_dir))}",
        )


class ServiceManager:
    """Notifies systemd as sd_notify(3) does. Without `$NOTIFY_SOCKET` nothing is sent."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        self._watchdog_seconds = _watchdog_seconds(environ) if self._address else None

    def tell(self, *assignments: str) -> None:
        notify_manager(self._address, *assignments)

    async def feed_watchdog(self, pulse: Callable[[], Awaitable[None]]) -> None:
        """Feed the watchdog each time that `pulse` returns in time.

        A plain timer would keep feeding it while the node itself hangs.
        """
        if self._watchdog_seconds is None:
            return
        period_seconds = self._watchdog_seconds / PULSES_PER_WATCHDOG
        while True:
            with trio.move_on_after(period_seconds) as timeout:
                await pulse()
                self.tell("WATCHDOG=1")
            if not timeout.cancelled_caught:
                await trio.sleep(period_seconds)


def _watchdog_seconds(environ: Mapping[str, str]) -> float | None:
    """Return the timeout as in sd_watchdog_enabled(3), or None if this process has no watchdog."""
    microseconds = environ.get("WATCHDOG_USEC", "")
    if not microseconds.isdecimal() or int(microseconds) == 0:
        return None
    if environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    return int(microseconds) / 1e6


# By default Python's cyclic collector runs for every 700 new objects, which costs a busy leader a
# fifth of its time, and sometimes scans all objects, which pauses it for 60 to 87 ms with 300,000
# tasks. A node's long-lived objects form no cycles, so collecting rarely loses nothing.


def tune_interpreter() -> None:
    """Tune the collector and malloc. Call it once, after the imports, whose objects it freezes."""
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    freeze_objects()
    gc.set_threshold(YOUNG_OBJECTS, MIDDLE_COLLECTIONS, NO_FULL_COLLECTIONS)
    with suppress(AttributeError):  # The C library is not glibc.
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES)
        mallopt(M_ARENA_MAX, ARENAS)


async def collect_periodically(
    state_bytes: Callable[[], float], may_pause: Callable[[], bool]
) -> None:
    """Free memory until cancelled.

    With a small state that takes milliseconds. With a large one, only the young objects are
    collected often, and all of them at times when `may_pause` allows it.
    """
    for number in count(1):
        await trio.sleep(COLLECTION_SECONDS)
        if state_bytes() < SMALL_STATE_BYTES:
            free_memory()
        elif number % COLLECTIONS_PER_FREEZE == 0 and may_pause():
            freeze_objects()
        else:
            gc.collect(1)
