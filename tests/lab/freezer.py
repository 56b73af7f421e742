"""Processes that not even SIGKILL ends, like those that wait for a lock inside the kernel."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.waiting import IN_GUEST, until

FREEZER = Path("/run/freezer" if IN_GUEST else "/sys/fs/cgroup/freezer")
"""The freezer of cgroup v1. That of cgroup v2 lets SIGKILL through."""


def has_freezer() -> bool:
    return os.access(FREEZER / "cgroup.procs", os.W_OK)


@contextmanager
def unkillable(*ids: int, threads: bool = False) -> Iterator[None]:
    """Freeze these processes, or single threads, during the block. Their children run on."""
    group = Path(tempfile.mkdtemp(prefix="nefia-test-", dir=FREEZER))
    state = group / "freezer.state"
    try:
        for each in ids:
            (group / ("tasks" if threads else "cgroup.procs")).write_text(str(each))
        state.write_text("FROZEN")
        until(lambda: state.read_text() == "FROZEN\n", "they are frozen")
        yield
    finally:
        state.write_text("THAWED")

        def is_removed() -> bool:
            with suppress(OSError):  # A thread that is exiting can be neither moved nor left.
                for each in (group / "tasks").read_text().split():
                    (FREEZER / "tasks").write_text(each)
                group.rmdir()
            return not group.exists()

        until(is_removed, "the freezer's cgroup is removed")
