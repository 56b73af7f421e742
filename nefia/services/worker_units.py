"""What a systemd unit with `finishes_jobs` needs, so that systemd does not end its jobs.

systemd kills a unit that has been stopping for its TimeoutStopSec=, by default 90 s. That time
runs from `systemctl stop`, or from the moment at which the unit reports STOPPING=1, as Sidekiq
does. So the drop-in (`systemd_units`) raises it. It does not lower it, since the unit's own value
also applies to stops that are not nefia's.

The functions take the units' properties as `systemctl show` prints them.
"""

import math
import os
from collections.abc import Iterable, Mapping
from pathlib import PurePath

from nefia.base import procfs
from nefia.config.queue_worker import planned_stop_seconds
from nefia.config.schema.service_base import ServiceBase
from nefia.config.units import stop_timeout_of
from nefia.services.interface import BATCH_SECONDS

POLLED: tuple[str, ...] = ("TimeoutStopUSec", "ExecMainCode", "MainPID")
"""The properties that only this module reads."""
_STARTED = "ExecMainStartTimestampMonotonic"
_EXITED = "ExecMainExitTimestampMonotonic"
LAST_RUN = ("Result", "ExecMainCode", "ExecMainStatus", _STARTED, _EXITED)
"""The properties that `has_ended_batch` reads."""
SHELLS = frozenset({"sh", "ash", "bash", "dash", "ksh", "zsh"})


def stop_seconds(services: Iterable[ServiceBase]) -> dict[str, int]:
    """Return the TimeoutStopSec= that each worker's unit needs.

    After a reload a unit may be listed twice, and its running job has the old `stop_timeout`.
    """
    needed: dict[str, int] = {}
    for each in services:
        for unit in each.units if each.is_worker else ():
            needed[unit] = max(needed.get(unit, 0), math.ceil(planned_stop_seconds(each)))
    return needed


def to_raise(needed: Mapping[str, int], shown: Mapping[str, Mapping[str, str]]) -> dict[str, int]:
    """Return the part of `needed` that the drop-ins must set.

    A unit that has exactly the needed time may have it from its drop-in. One that has more may have
    that from an outdated drop-in; its own value then shows at the next poll.
    """
    return {
        unit: seconds
        for unit, seconds in needed.items()
        if unit in shown and stop_timeout_of(shown[unit]) <= seconds
    }


def too_short(needed: Mapping[str, int], shown: Mapping[str, Mapping[str, str]]) -> set[str]:
    """Return the units that systemd would kill too early."""
    loaded = {unit: each for unit, each in shown.items() if each["LoadState"] == "loaded"}
    return {unit for unit, each in loaded.items() if stop_timeout_of(each) < needed.get(unit, 0)}


def lingers_after_crash(shown: Mapping[str, str]) -> bool:
    """Return whether a unit's main process has crashed, and systemd waits for the others to end.

    Huey's processes ignore its KillSignal=. With the raised timeout, the unit would neither fail
    nor restart for many minutes. So they are killed, like those of a command that has crashed.
    """
    # The code stays 0 until a main process has ended.
    has_crashed = shown["ExecMainCode"] != "0" and shown["Result"] != "success"
    return has_crashed and shown["SubState"] in ("stop-sigterm", "final-sigterm")


def has_ended_batch(shown: Mapping[str, str]) -> bool:
    """Return whether an inactive unit has only ended a batch (`interface.BatchEnded`).

    With Restart=always, short batches reach systemd's limit of five starts in ten seconds.
    """
    has_exited = shown["ExecMainCode"] == str(os.CLD_EXITED) and shown["ExecMainStatus"] == "0"
    if not has_exited or shown["Result"] not in ("success", "start-limit-hit"):
        return False
    return (int(shown[_EXITED]) - int(shown[_STARTED])) / 1e6 >= BATCH_SECONDS


def has_shell_as_main(shown: Mapping[str, str]) -> bool:
    """Return whether a unit has started, and its main process is still a shell."""
    if shown["ActiveState"] != "active":
        return False
    # A process has its script's name, but its first argument is the script's interpreter.
    command_lines = map(procfs.command_line, procfs.living([int(shown["MainPID"] or 0)]))
    return any(argv and PurePath(argv[0]).name in SHELLS for argv in command_lines)
