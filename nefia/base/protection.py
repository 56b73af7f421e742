"""Keeps nefia's processes responsive on a machine that is short of CPU time or memory.

Threads and child processes inherit the niceness and the OOM score. So the programs of a takeover
have them too, and an operator's command has to give them up.
"""

import ctypes
import os
from contextlib import suppress
from pathlib import Path

from nefia.base.footprint import free_memory
from nefia.base.linux import checked

GUARD_NICENESS = -20
DAEMON_NICENESS = -15
"""The daemon weighs as much as 28 ordinary processes. Clients can keep it busy, so the guard weighs
three times as much."""
OOM_SCORE = -900
"""The OOM killer deducts 90 % of the machine's memory from the size of the process. A daemon that
takes even more can still be killed, and goes before its smaller guard."""

_OOM_SCORE = Path("/proc/self/oom_score_adj")
_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4  # sys/mman.h
_libc = ctypes.CDLL(None, use_errno=True)


def protect_daemon() -> None:
    """Lower the niceness and the OOM score, as far as the privileges allow.

    Call it before any thread starts. A value that the operator has set stays.
    """
    with suppress(OSError):
        if not _niceness():
            set_niceness(DAEMON_NICENESS)
    avoid_oom_killer()


def set_niceness(niceness: int) -> None:
    """Set the niceness of this thread, and of a session that this process leads. Raises OSError."""
    os.setpriority(os.PRIO_PROCESS, 0, niceness)
    # With autogroups, niceness counts only within a session, and each service has its own
    # session: sched(7), "The autogroup feature".
    if os.getsid(0) == os.getpid():
        with suppress(OSError):
            Path("/proc/self/autogroup").write_bytes(b"%d" % niceness)


def avoid_oom_killer() -> None:
    """Lower the OOM score, unless it was set already or the privilege is missing."""
    if not _oom_score():
        with suppress(OSError):
            set_oom_score(OOM_SCORE)


def set_oom_score(score: int) -> None:
    """Raises OSError."""
    _OOM_SCORE.write_bytes(b"%d" % score)


def is_protected() -> bool:
    return _niceness() < 0 or _oom_score() < 0


def drop_protection() -> None:
    """Make a forked child an ordinary process. Raises OSError.

    Call it before a change of user, after which the child may not write to its files in /proc.
    """
    if _niceness() < 0:
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    if _oom_score() < 0:
        with suppress(PermissionError):  # A program that embeds nefia may have changed its user.
            set_oom_score(0)


def lock_memory(*, keeps_sharing: bool = False) -> None:
    """Lock all memory, so that paging from a hung disk cannot block the guard. Raises OSError.

    With `keeps_sharing`, a forked process does not copy the pages that its parent has locked.
    """
    checked(_libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | (_MCL_ONFAULT if keeps_sharing else 0)))


def lock_loaded_code() -> None:
    """Keep the kernel from evicting what is loaded by now, if the privileges allow it.

    No page is read in for that. Later allocations stay unlocked, so that malloc can give them back.
    """
    free_memory()
    _libc.mlockall(_MCL_CURRENT | _MCL_ONFAULT)


def _niceness() -> int:
    return os.getpriority(os.PRIO_PROCESS, 0)


def _oom_score() -> int:
    with suppress(OSError):
        return int(_OOM_SCORE.read_bytes())
    return 0
