"""System calls that `os` lacks in a Python built for old versions of Linux, such as conda's."""

from __future__ import annotations

import ctypes
import os

# The same on all architectures but Alpha and MIPS. glibc has a wrapper only since 2.36.
_SYS_PIDFD_OPEN = 434
_CLONE_NEWNET = 0x40000000

_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Raises OSError."""
    return checked(_libc.syscall(_SYS_PIDFD_OPEN, pid, 0))


def memfd_create(name: str) -> int:
    """Return the descriptor of a new in-memory file, which survives `exec`. Raises OSError."""
    return checked(_libc.memfd_create(name.encode(), 0))


def unshare_network() -> None:
    """Move this thread into a new network namespace. Raises OSError."""
    checked(_libc.unshare(_CLONE_NEWNET))


def enter_network(descriptor: int) -> None:
    """Move this thread into the network namespace of this descriptor. Raises OSError."""
    checked(_libc.setns(descriptor, _CLONE_NEWNET))


def checked(result: int) -> int:
    """Return the result of a libc function, or raise OSError from `errno` if it is negative."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
