"""Repeats the failed stop of a toggle: a oneshot unit without processes (`guard.kinds.systemd`).

Suppose that the unit mounts a volume, and that its `umount` fails because somebody's shell is still
in there. systemd marks the unit as failed, and never runs its ExecStop= again. Starting the unit in
order to stop it would mount the volume without the lease. So the daemon writes a *repeater*: a copy
of the unit, with the same user, variables and sandbox, whose start does nothing but run the stop.

The daemon remembers nothing, so a restart forgets nothing. The guard's file in `GATES` says that a
toggle was started, and the repeater's file says that its stop is still owed. Both are in memory,
where a boot removes them together with what the unit has set up.
"""

import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import structlog

from nefia.api.remarks import Remark
from nefia.api.remarks.stops import UnitNotStopped
from nefia.base.atomic_files import write_atomically
from nefia.base.errors import ServiceFailed
from nefia.config.units import BOOTED, Shown
from nefia.guard.kinds.systemd import GATES, TOGGLE_SUFFIX

REPEATERS = BOOTED
"""systemd reads a new unit there without a `daemon-reload`."""
POLLS_PER_REPEAT = 5
_BECAME_ACTIVE = "ActiveEnterTimestampMonotonic"
_BEGAN_TO_START = "InactiveExitTimestampMonotonic"
_POLLED = ("ActiveState", "Job", "Result", _BECAME_ACTIVE, _BEGAN_TO_START)

_log = structlog.get_logger("nefia.services")


class Show(Protocol):
    async def __call__(self, units: Sequence[str], *names: str) -> list[Shown]: ...


def marked() -> set[str]:
    """Return the toggles that a guard has started, and that are not known to have stopped."""
    with suppress(OSError):
        return {it.name.removesuffix(TOGGLE_SUFFIX) for it in GATES.glob(f"*{TOGGLE_SUFFIX}")}
    return set()


def repeater_of(unit: str) -> str:
    return f"nefia-stop-again-{unit}"


class Toggles:
    """The toggles of one daemon. Its methods raise ServiceFailed if systemd does not answer."""

    def __init__(self, systemctl: Callable[..., Awaitable[str]], show: Show) -> None:
        self._systemctl = systemctl
        self._show = show
        self._owed: dict[str, int] = {}
        """The units whose stop has failed, each with the number of polls until its next repeat."""

    def remarks(self) -> list[Remark]:
        return [UnitNotStopped(unit) for unit in sorted(self._owed)]

    async def update(self, units: Collection[str], started: Collection[str]) -> None:
        """Look after these marked units. The guard may be running those in `started`."""
        self._owed = {unit: polls for unit, polls in self._owed.items() if unit in units}
        for unit in sorted(units):
            repeater, shown = await self._show([repeater_of(unit), unit], *_POLLED)
            await self._note(unit, shown)
            if unit in started or _is_busy(repeater) or _is_busy(shown):
                continue
            if unit in self._owed and shown["ActiveState"] == "failed":
                await self._repeat(unit)
            elif shown["ActiveState"] == "failed":  # Its start has failed by itself.
                await self._systemctl("reset-failed", unit)
            elif shown["ActiveState"] == "inactive":
                self._settle(unit)
                _mark_of(unit).unlink(missing_ok=True)

    async def before_start(self, unit: str) -> None:
        """Note a failed stop now, since systemd forgets it at the next start, which may fail."""
        if unit in marked():
            [shown] = await self._show([unit], *_POLLED)
            await self._note(unit, shown)
            if shown["ActiveState"] == "inactive":
                self._settle(unit)

    async def _note(self, unit: str, shown: Shown) -> None:
        if shown["ActiveState"] == "active":  # Its next stop undoes both starts.
            self._settle(unit)
        elif unit not in self._owed and _owes_stop(unit, shown):
            _log.error("unit_not_stopped", unit=unit, then="its stop is repeated")
            self._owed[unit] = 0
            await self._write_repeater(unit)

    async def _repeat(self, unit: str) -> None:
        if self._owed[unit] > 0:
            self._owed[unit] -= 1
            return
        self._owed[unit] = POLLS_PER_REPEAT - 1
        await self._write_repeater(unit)  # The operator may have corrected the unit.
        with suppress(ServiceFailed):  # systemd starts nothing during a shutdown.
            await self._systemctl("start", "--no-block", repeater_of(unit))

    async def _write_repeater(self, unit: str) -> None:
        try:
            text = repeater_text(unit, await self._systemctl("cat", unit))
            write_atomically(_file_of(unit), text.encode(), 0o600)
        except (OSError, ServiceFailed) as error:
            _log.error("stop_not_repeatable", unit=unit, error=str(error))

    def _settle(self, unit: str) -> None:
        _file_of(unit).unlink(missing_ok=True)
        self._owed.pop(unit, None)


def repeater_text(unit: str, files: str) -> str:
    """Return the repeater of a unit. `files` is what `systemctl cat` prints for the unit."""
    name = unit.replace("\\", "\\\\")
    variables = str(_mark_of(unit)).replace("\\", "?")  # EnvironmentFile= takes a glob.
    return f"""# Written by nefia, and removed once the stop of {unit} has succeeded.
[Unit]
Description=nefia, repeats the failed stop of {unit}
# A new start of the unit waits for a stop that has begun.
Before={unit}
StartLimitIntervalSec=0
CollectMode=inactive-or-failed
[Service]
{_with_own_name(unit, _service_section(files))}

ExecCondition=
ExecStartPre=
ExecStart=
ExecStartPost=
ExecStart=+/bin/true
RemainAfterExit=no
Restart=no
EnvironmentFile=-{variables}
# systemd runs these only if all earlier ones have succeeded.
ExecStop=+systemctl reset-failed {name}
ExecStop=+rm -f {REPEATERS}/{repeater_of(name)}
"""


def _service_section(files: str) -> str:
    """Return the lines below each [Service]. The unit's dependencies must not be started."""
    _, *parts = re.split(r"(?m)^\s*\[([\w-]+)\]\s*$", files)
    sections = zip(parts[::2], parts[1::2], strict=True)
    return "\n".join(text for heading, text in sections if heading == "Service")


def _with_own_name(unit: str, text: str) -> str:
    """Resolve the specifiers that would give the repeater's name: systemd.unit(5)."""
    name = unit.removesuffix(".service")
    values = {"%n": unit, "%N": name, "%p": name.partition("@")[0]}
    return re.sub("%.", lambda found: values.get(found[0], found[0]), text)


def _owes_stop(unit: str, shown: Shown) -> bool:
    """A start that was killed counts too, since `mount` may have done its work by then."""
    if shown["ActiveState"] != "failed":
        return False
    was_active = int(shown[_BECAME_ACTIVE] or 0) >= int(shown[_BEGAN_TO_START] or 0)
    was_killed = shown["Result"] in ("signal", "timeout")
    return was_active or was_killed or _file_of(unit).exists()


def _is_busy(shown: Shown) -> bool:
    return bool(shown["Job"]) or shown["ActiveState"] in ("activating", "deactivating")


def _mark_of(unit: str) -> Path:
    return GATES / f"{unit}{TOGGLE_SUFFIX}"


def _file_of(unit: str) -> Path:
    return REPEATERS / repeater_of(unit)
