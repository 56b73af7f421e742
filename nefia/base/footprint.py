"""Frees the memory that a long-running process does not need."""

from __future__ import annotations

import ctypes
import gc
from contextlib import suppress

_libc = ctypes.CDLL(None)


def free_memory() -> None:
    """Collect all objects that are not frozen, and give malloc's free pages back to the kernel."""
    gc.collect()
    with suppress(AttributeError):  # The C library is not glibc.
        _libc.malloc_trim(0)


def freeze_objects() -> None:
    """Free what is not needed, and exclude the surviving objects from later collections."""
    free_memory()
    gc.freeze()
