"""Tells one guard process from every other, so that a daemon knows whose hooks are still promoted.

A *hook* is a service that consists of two commands. It is *promoted* from its `on_promote` until
its `on_demote`. A guard runs the `on_demote` of each hook that it has started, unless it dies. So a
daemon that finds recorded hooks (`services.guarded.promotions`) need not have them demoted if their
guard still runs, or has exited cleanly.
"""

import os
from contextlib import suppress
from pathlib import Path

from nefia.base.procfs import started_at

RECORD_NAME = "promoted-hooks"
"""The daemon's record in the state directory."""
_CLEAN_EXIT_NAME = "guard.exited"
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def identity_of(pid: int) -> str:
    """Return a name that no other process of any boot has. It is random if /proc cannot tell."""
    with suppress(OSError):
        if (started := started_at(pid)) is not None:
            return f"{_BOOT_ID.read_text().strip()}/{pid}/{started}"
    return os.urandom(16).hex()


def note_clean_exit(state_dir: Path) -> None:
    """Record that this guard has demoted its hooks. No service runs by now, so it may block.

    If the note is lost, an `on_demote` runs twice.
    """
    with suppress(OSError):
        if any(state_dir.glob(f"{RECORD_NAME}*")):
            (state_dir / _CLEAN_EXIT_NAME).write_text(identity_of(os.getpid()))


def last_clean_exit(state_dir: Path) -> str | None:
    """Return the identity of the last guard that called `note_clean_exit`."""
    try:
        return (state_dir / _CLEAN_EXIT_NAME).read_text(errors="replace") or None
    except OSError:
        return None
