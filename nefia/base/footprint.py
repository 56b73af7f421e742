"""Frees what a long-running process needed only to start."""

from __future__ import annotations

import ctypes
import gc
import linecache
from contextlib import suppress


def forget_generated_source() -> None:
    """Free the source that attrs keeps of each method. Only a process of nefia's own may do so.

    A program that embeds a node may have source in the same cache that exists nowhere else.
    """
    linecache.clearcache()


def freeze_objects() -> None:
    """Free what is not needed, and exclude the surviving objects from later collections."""
    gc.collect()
    gc.freeze()
    with suppress(AttributeError):  # The C library is not glibc.
        ctypes.CDLL(None).malloc_trim(0)
