"""Limits where a process and its descendants can write, by Landlock. That holds for root too.

Only a fixed set of rights is handled, so a newer kernel forbids nothing more. See landlock(7).
"""

import ctypes
import os
import struct
from collections.abc import Iterable
from functools import cache

from nefia.base.linux import checked

OLDEST_ABI = 2
"""That is Linux 5.19. The first ABI forbids every rename from one directory into another."""

# The same on all architectures but Alpha and MIPS. glibc has no wrappers.
_SYS_CREATE_RULESET = 444
_SYS_ADD_RULE = 445
_SYS_RESTRICT_SELF = 446
# linux/landlock.h, linux/prctl.h
_CREATE_RULESET_VERSION = 1
_RULE_PATH_BENEATH = 1
_WRITE_FILE = 1 << 1
_REMOVE_AND_MAKE = sum(1 << bit for bit in range(4, 13))
_REFER = 1 << 13
_TRUNCATE = 1 << 14
_ABI_OF_TRUNCATE = 3
_PR_SET_NO_NEW_PRIVS = 38

_libc = ctypes.CDLL(None, use_errno=True)


@cache
def why_unavailable() -> str:
    """Return why this process cannot use Landlock, or ""."""
    try:
        return "" if _abi() >= OLDEST_ABI else "its Linux is older than 5.19"
    except PermissionError:
        return "a filter of system calls forbids landlock_create_ruleset"
    except OSError:
        return "its kernel lacks Landlock, or has not enabled it"


def allow_writes_only_in(directories: Iterable[str]) -> None:
    """Confine this process for good. It can gain no privileges afterwards. Raises OSError.

    A rule sticks to the directory that a path leads to now. A path that leads nowhere is skipped.
    """
    rights = _WRITE_FILE | _REMOVE_AND_MAKE | _REFER
    if _abi() >= _ABI_OF_TRUNCATE:
        rights |= _TRUNCATE
    handled = struct.pack("=Q", rights)
    ruleset = checked(_libc.syscall(_SYS_CREATE_RULESET, handled, ctypes.c_size_t(len(handled)), 0))
    for directory in directories:
        try:
            opened = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        except FileNotFoundError, PermissionError:
            continue
        rule = struct.pack("=Qi", rights, opened)
        checked(_libc.syscall(_SYS_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0))
        os.close(opened)
    checked(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    checked(_libc.syscall(_SYS_RESTRICT_SELF, ruleset, 0))
    os.close(ruleset)


def _abi() -> int:
    no_size = ctypes.c_size_t(0)
    return checked(_libc.syscall(_SYS_CREATE_RULESET, None, no_size, _CREATE_RULESET_VERSION))
