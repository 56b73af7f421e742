"""Gives a daemon only a share of a core, as a throttled virtual machine or container gets."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_US = 100_000
IS_VERSION_1 = (CGROUPS / "cpu/cpu.cfs_quota_us").exists()
ROOT = CGROUPS / "cpu" if IS_VERSION_1 else CGROUPS


def _has_controller() -> bool:
    with suppress(OSError):
        return IS_VERSION_1 or "cpu" in (ROOT / "cgroup.subtree_control").read_text().split()
    return False


needs_throttling = pytest.mark.skipif(
    not (_has_controller() and os.access(ROOT, os.W_OK)),
    reason="it needs root and the cgroup controller cpu",
)


@contextmanager
def throttled(pid: int, *, percent: int) -> Iterator[Callable[[int], None]]:
    """Keep the process in a new cgroup with that quota, and then put it back.

    Yields a function that sets another quota.
    """
    lines = (each.split(":", 2) for each in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    wanted = "cpu" if IS_VERSION_1 else ""
    [former] = (path for _, controllers, path in lines if wanted in controllers.split(","))
    group = ROOT / f"nefia-test-{pid}"

    def limit_to(percent: int) -> None:
        quota_us = PERIOD_US * percent // 100
        if IS_VERSION_1:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")

    group.mkdir()
    try:
        limit_to(percent)
        (group / "cgroup.procs").write_text(str(pid))
        yield limit_to
    finally:
        for each in (group / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (ROOT / former.lstrip("/") / "cgroup.procs").write_text(each)
        group.rmdir()
