"""Frees what a long-running process needed only to start."""

from __future__ import annotations

import ctypes
import gc
import linecache
from contextlib import suppress


def freeze_objects() -> None:
    """Free what is not needed, and exclude the surviving objects from later collections."""
    linecache.clearcache()  # attrs keeps the source of each method that it generates there.
    gc.collect()
    gc.freeze()
    with suppress(AttributeError):  # The C library is not glibc.
        ctypes.CDLL(None).malloc_trim(0)
