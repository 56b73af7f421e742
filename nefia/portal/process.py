"""What the portal's process gives up: its share of the machine, and the state directory."""

import os
import pwd
from contextlib import suppress
from pathlib import Path

from nefia.base.protection import set_niceness, set_oom_score

NICENESS = 5
"""A quarter of a contested CPU. With less, a start could exceed its timeout on a busy machine."""
OOM_SCORE = 500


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
