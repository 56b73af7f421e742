"""Tells by inotify whether anything in some directories has changed, without a look at them.

inotify misses a write through a hard link elsewhere, a new mount, and another machine's write to a
share. So a caller trusts it only for a few seconds.
"""

import os
import struct
from contextlib import suppress

from nefia.base import linux
from nefia.config.files.places import is_hidden
from nefia.config.files.sets import BYTECODE

_CHANGES = 0xFCE
"""inotify(7): MODIFY, ATTRIB, CLOSE_WRITE, both MOVEDs, CREATE, DELETE, and both SELFs."""
_EVENT = struct.Struct("iIII")
"""The last field is the length of the name that follows."""
_READ_BYTES = 64 * 1024


class Watch:
    """One inotify instance. If the kernel refuses a part of it, everything counts as changed."""

    def __init__(self) -> None:
        self._instance: int | None = None
        with suppress(OSError):
            self._instance = linux.inotify_init()
            os.set_blocking(self._instance, False)

    def __del__(self) -> None:
        self._close()

    def _close(self) -> None:
        if self._instance is not None:
            os.close(self._instance)
            self._instance = None

    def add(self, directory: int) -> None:
        """Watch an open directory and its entries. Call it before they are listed."""
        if self._instance is not None:
            try:
                linux.inotify_add_watch(self._instance, f"/proc/self/fd/{directory}", _CHANGES)
            except OSError:
                self._close()

    def take_changes(self) -> bool:
        """Return whether there was a change since the last call.

        An installation's hidden names and bytecode do not count, since no scan has them.
        """
        if self._instance is None:
            return True
        has_changed = False
        with suppress(BlockingIOError):
            while events := os.read(self._instance, _READ_BYTES):
                names = _names_in(events)
                has_changed |= any(name != BYTECODE and not is_hidden(name) for name in names)
        return has_changed


def _names_in(events: bytes) -> list[str]:
    """An event about a watched directory itself, or about lost events, has an empty name."""
    names = []
    start = 0
    while start < len(events):
        *_, length = _EVENT.unpack_from(events, start)
        start += _EVENT.size
        names.append(os.fsdecode(events[start : start + length].rstrip(b"\0")))
        start += length
    return names
