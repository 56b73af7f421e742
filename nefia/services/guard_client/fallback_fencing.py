"""The fencing that a daemon does itself when its guard has died.

The next guard does the same and more, but it may come late or never, and a leader without a guard
gives up leadership after a second.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import structlog

from nefia.config import ServiceConfig
from nefia.config.schema.services import AddressConfig
from nefia.guard.kinds.factory import removal_of
from nefia.guard.linux.processes import (
    MAX_KILL_PASSES,
    guard_mark,
    kill_leftovers,
    recorded_cgroup,
)

_log = structlog.get_logger("nefia.guard")


def fence_without_guard(state_dir: Path, services: Sequence[ServiceConfig]) -> None:
    """Remove the virtual IPs and kill the processes. One failure does not stop the rest. Blocks.

    A tunnel is silenced by its lease in the kernel; the next guard removes its interface and runs
    PostDown. A systemd unit is killed by its fence unit.
    """
    steps = [partial(_remove, each) for each in services if isinstance(each, AddressConfig)]
    steps.append(partial(_kill_processes, state_dir))
    for step in steps:
        try:
            step()
        except OSError as error:
            _log.warning("fence_failed", reason=str(error))


def _remove(address: AddressConfig) -> None:
    removal_of(address).fence()


def _kill_processes(state_dir: Path) -> None:
    mark, group = guard_mark(state_dir), recorded_cgroup(state_dir)
    if group is not None and not os.access(group, os.W_OK):
        group = None  # It is gone, or the daemon is sandboxed and systemd empties it.
    for _ in range(MAX_KILL_PASSES):
        if not kill_leftovers(mark, group):
            return
