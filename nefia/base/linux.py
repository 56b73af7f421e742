"""Calls that `os` lacks in a Python that was built to run on any Linux, as conda's is."""

from __future__ import annotations

import ctypes
import os

_SYS_PIDFD_OPEN = 434  # on all architectures but Alpha and MIPS; glibc has it only from 2.36 on

_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """pidfd_open(2): a descriptor that is readable once the process has ended. Raises OSError."""
    return checked(_libc.syscall(_SYS_PIDFD_OPEN, pid, 0))


def memfd_create(name: str) -> int:
    """memfd_create(2): a file in memory, which stays open through `exec`. Raises OSError."""
    return checked(_libc.memfd_create(name.encode(), 0))


def checked(result: int) -> int:
    """That of a function of libc's. Raises OSError for its `errno`."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
