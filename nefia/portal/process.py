"""What the portal's process gives up: its share of the machine, and its privileges."""

from __future__ import annotations

import ctypes
import os
import pwd
import signal
from contextlib import suppress
from pathlib import Path

from nefia.base.linux import checked
from nefia.base.protection import set_niceness, set_oom_score

NICENESS = 5
"""A quarter of a contested CPU. With less, a start could exceed its timeout on a busy machine."""
OOM_SCORE = 500

# linux/prctl.h, linux/capability.h
_PR_SET_PDEATHSIG, _PR_SET_DUMPABLE, _PR_SET_NO_NEW_PRIVS = 1, 4, 38
_CAPABILITY_VERSION_3, _CAPABILITY_WORDS = 0x20080522, 6

_libc = ctypes.CDLL(None, use_errno=True)


def lower_priority() -> None:
    """Yield the CPU to the daemon, and be the first to be killed when memory runs out."""
    set_niceness(os.nice(NICENESS))
    with suppress(OSError):
        set_oom_score(OOM_SCORE)


def hold_socket(path: Path, account: pwd.struct_passwd | None) -> Path:
    """Return a path by which `account` reaches this socket, but nothing else of its directory.

    Raises OSError.
    """
    held = Path(f"/proc/self/fd/{os.open(path, os.O_PATH | os.O_NOFOLLOW)}")
    if account is not None:
        os.chown(path, account.pw_uid, -1, follow_symlinks=False)
    return held


def drop_privileges(account: pwd.struct_passwd | None) -> None:
    """Become `account` for good. None keeps the user, but not its capabilities. Raises OSError.

    Call it before a thread is started, since the kernel keeps most of this for each thread.
    """
    os.chdir("/")
    if account is not None:
        os.setgroups(())
        os.setresgid(account.pw_gid, account.pw_gid, account.pw_gid)
        os.setresuid(account.pw_uid, account.pw_uid, account.pw_uid)
        os.environ.update(HOME=account.pw_dir, USER=account.pw_name, LOGNAME=account.pw_name)
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    checked(_libc.capset(header, (ctypes.c_uint32 * _CAPABILITY_WORDS)()))
    checked(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    checked(_libc.prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0))  # Its memory holds keys and cookies.
    checked(_libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0))  # A new user resets it.
