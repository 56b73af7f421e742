"""Tells by inotify whether anything in some directories has changed, without a look at them.

inotify misses a write through a hard link elsewhere, a write through a mapping, and a new mount.
So a caller trusts it only for a few seconds.
"""

import os
import struct
from contextlib import suppress

from nefia.base import linux
from nefia.config.files.places import is_hidden
from nefia.config.files.sets import BYTECODE

# inotify(7)
_MODIFY = 0x2
_ATTRIB = 0x4
_CLOSE_WRITE = 0x8
_MOVE = 0xC0
_CREATE = 0x100
_DELETE = 0x200
_MOVE_SELF = 0x800
_CHANGES = _MODIFY | _ATTRIB | _CLOSE_WRITE | _MOVE | _CREATE | _DELETE | _MOVE_SELF
_EVENT = struct.Struct("iIII")
"""The last field is the length of the name that follows."""
_READ_BYTES = 256 * 1024
LOCAL_FILE_SYSTEMS = ("btrfs", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs")
"""On a share, inotify would miss the writes of other machines."""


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

    def has_seen_change(self) -> bool:
        """An installation's hidden names and bytecode do not count, since they are no entries."""
        if self._instance is not None:
            with suppress(BlockingIOError):
                events = os.read(self._instance, _READ_BYTES)
                is_any_left = len(events) > _READ_BYTES // 2
                if is_any_left or not all(map(_is_no_entry, _names_in(events))):
                    self._close()
        return self._instance is None


def _is_no_entry(name: str) -> bool:
    return name == BYTECODE or is_hidden(name)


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
