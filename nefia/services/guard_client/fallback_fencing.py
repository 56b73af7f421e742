"""The fencing that a daemon does itself when its guard has died or is stuck.

The next guard does the same and more, but it may come late or never, and a leader without a guard
gives up leadership after a second.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from nefia.config import ServiceConfig
from nefia.guard.ipc import LOCK_NAME
from nefia.guard.processes import guard_mark, recorded_cgroup
from nefia.guard.watchdog import fence_in_place_of_guard
from nefia.linux.cgroups import is_populated
from nefia.linux.syscalls import is_locked
from nefia.services.kinds import kind_of

_log = structlog.get_logger("nefia.guard")


def may_be_stuck(state_dir: Path) -> bool:
    """Return True if a guard, a watchdog or a command of this directory exists. Blocks."""
    with suppress(OSError):
        group = recorded_cgroup(state_dir)
        return is_locked(state_dir / LOCK_NAME) or (group is not None and is_populated(group))
    return False


def fence_without_guard(state_dir: Path, services: Sequence[ServiceConfig]) -> None:
    """Kill commands and units, and remove virtual IPs. One failure does not stop the rest. Blocks.

    The addresses come last, because the kernel silences them and their removal may wait for a lock.
    A tunnel is silenced too; the next guard removes its interface and runs PostDown.
    """
    units = [unit for each in services for unit in each.fenced_units]
    try:
        errors = fence_in_place_of_guard(guard_mark(state_dir), recorded_cgroup(state_dir), units)
    except OSError as error:
        errors = [error]
    for service in services:
        try:
            kind_of(service).fence_without_guard()
        except OSError as error:
            errors.append(error)
    for each in errors:
        _log.warning("fence_failed", reason=str(each))
