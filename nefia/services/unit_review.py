"""Finds the units that nefia can run, but not with the effect that the operator wants."""

import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

import trio

from nefia.api.remarks import MachineFault
from nefia.api.remarks.unfenced import IN_COMMAND_LINE, UnitLeavesFence
from nefia.api.remarks.units import UnitHasTimer, UnitPartsUnlisted, UnitStartsTimer
from nefia.config.schema.service_base import Declared, ServiceBase
from nefia.config.units import STARTING_KEYS, Shown, words
from nefia.config.validation.unfenced import left_by_handler, unit_faults
from nefia.config.validation.unit_data import likely_directories

MAX_DEPTH = 8
"""How far a chain of helpers is followed."""
SCHEDULE = ("Type", "RemainAfterExit", "TriggeredBy")
"""The properties that `idle_timers` reads."""
STARTED_BY = ("WantedBy", "RequiredBy", "UpheldBy", "TriggeredBy")
_PULLED_IN = ("Wants", "Requires", "BindsTo", "Upholds")
_PARTS = ("Id", "ConsistsOf", "BoundBy", *_PULLED_IN)
_HANDLERS = ("OnFailure", "OnSuccess")
_COMMANDS = (*STARTING_KEYS, "WorkingDirectory")
REVIEWED = (*SCHEDULE, *_PARTS, *_HANDLERS, *_COMMANDS)
"""The properties that `faults` reads."""

Show: TypeAlias = Callable[..., Awaitable[list[Shown]]]
"""See `systemd_units.show`."""


async def faults(
    listed: Mapping[str, Shown], show: Show, services: Sequence[ServiceBase] = ()
) -> list[MachineFault]:
    """Return the faults of the `listed` units, which the `services` run. Raises ServiceFailed."""
    found: list[MachineFault] = []
    for unit, shown in sorted(listed.items()):
        if timers := idle_timers(shown):
            found.append(UnitHasTimer(unit, timers))
        helpers = await _helpers_of(shown, listed, show)
        own_timers = {each for each in helpers if each.endswith(".timer")}
        if own_timers:
            found.append(UnitStartsTimer(unit, tuple(sorted(own_timers))))
        parts = _parts_of(shown) | (helpers - own_timers)
        unlisted = await show(sorted(parts - listed.keys()), "Id", "LoadState")
        if installed := tuple(each["Id"] for each in unlisted if each["LoadState"] == "loaded"):
            declared = next((it.declared for it in services if unit in it.units), Declared())
            keys = {part: await _data_keys_for(part, shown, declared) for part in installed}
            found.append(UnitPartsUnlisted(unit, installed, keys))
        found += await trio.to_thread.run_sync(list, unit_faults(shown), abandon_on_cancel=True)
        for key in _HANDLERS:
            if fault := await _fault_of_handlers(shown, key, listed, show):
                found.append(fault)
    return found


async def _data_keys_for(part: str, unit: Shown, of_unit: Declared) -> dict[str, tuple[str, ...]]:
    """Suggest the keys for a part's data, without which its entry would be refused.

    If the part does the unit's work, the operator has said where that data is. A helper's own is
    guessed, and goes into `data`: the services then stay on one node, even if the guess is wrong.
    """
    does_its_work = part in _parts_of(unit)
    declared = {key: paths for key, paths in of_unit._asdict().items() if paths}
    if does_its_work and declared:
        return declared
    suggested: dict[str, tuple[str, ...]] = {}
    for path in await trio.to_thread.run_sync(likely_directories, part, abandon_on_cancel=True):
        key = next((key for key, paths in declared.items() if path in paths), "data")
        suggested[key] = (*suggested.get(key, ()), path)
    if does_its_work and not suggested:
        return {"accept_local_data": ()}  # The operator has said that it stores nothing.
    return suggested


def idle_timers(shown: Shown) -> tuple[str, ...]:
    """Return the timers that are meant to run this unit as a job.

    A timer does nothing while its unit is active. That is harmless for a server, whose timer can
    only be meant to delay its start.
    """
    if shown["Type"] != "oneshot" and shown["RemainAfterExit"] != "yes":
        return ()
    return tuple(sorted(_units_in(shown, "TriggeredBy", suffixes=".timer")))


def _units_in(shown: Shown, *names: str, suffixes: str | tuple[str, ...] = "") -> set[str]:
    return {unit for name in names for unit in words(shown[name]) if unit.endswith(suffixes)}


def _parts_of(shown: Shown) -> set[str]:
    """Return the services that do a unit's work, as opposed to those that it merely needs."""
    pulled_in = _units_in(shown, *_PULLED_IN, suffixes=".service")
    stopped_with = _units_in(shown, "ConsistsOf", "BoundBy", suffixes=".service")
    programs = {Path(each).name for each in re.findall(r"\{ path=(\S+)", shown["ExecStart"])}
    if shown["Type"] == "oneshot" and programs <= {"true", "echo"}:
        return stopped_with or pulled_in
    instances = {unit for unit in pulled_in if unit.startswith(f"{Path(shown['Id']).stem}@")}
    return (stopped_with & pulled_in) | instances


async def _helpers_of(unit: Shown, listed: Collection[str], show: Show) -> set[str]:
    """Return the services and timers that only this unit pulls in, and that outlast it.

    Suppose that `shop.service` wants `mailer.service` and `docker.service`. A boot starts Docker on
    every node, by the operator's choice. Only the shop starts the mailer, so the mailer is meant to
    run where the shop runs. But systemd leaves it running when the shop stops.
    """
    own = {*listed}
    helpers = set()
    newest = [unit]
    for _ in range(MAX_DEPTH):
        kinds = (".service", ".target", ".timer")
        pulled_in = {it for each in newest for it in _units_in(each, *_PULLED_IN, suffixes=kinds)}
        names = ("Id", "LoadState", "Type", "ExecStop", *STARTED_BY, *_PULLED_IN)
        found = await show(sorted(pulled_in - own), *names)
        newest = [each for each in found if _units_in(each, *STARTED_BY) <= own]
        own |= {each["Id"] for each in newest}
        helpers |= {each["Id"] for each in newest if _lasts(each)}
    return helpers


async def _fault_of_handlers(
    unit: Shown, key: str, listed: Collection[str], show: Show
) -> UnitLeavesFence | None:
    """Return a fault if a unit's OnFailure= or OnSuccess= leaves something running.

    A unit that anything else starts is meant for every node, as in `_helpers_of`.
    """
    handlers = _units_in(unit, key, suffixes=".service") - {*listed}
    names = ("Id", "LoadState", "Type", "ExecStop", *STARTED_BY, *_COMMANDS)
    for each in await show(sorted(handlers), *names):
        if each["LoadState"] != "loaded" or _units_in(each, *STARTED_BY) - {*listed}:
            continue
        if _lasts(each):
            return UnitLeavesFence(unit["Id"], key, "another unit", f"through {each['Id']}")
        if left := await trio.to_thread.run_sync(left_by_handler, each, abandon_on_cancel=True):
            what, place = left
            if place == IN_COMMAND_LINE:
                place = f"through {each['Id']}"
            return UnitLeavesFence(unit["Id"], key, what, place)
    return None


def _lasts(shown: Shown) -> bool:
    """A oneshot unit leaves nothing running, unless it has something to stop.

    A timer goes on, unless it is bound to a unit.
    """
    if shown["Id"].endswith(".timer"):
        return shown["LoadState"] == "loaded" and not shown["BindsTo"]
    is_service = shown["Id"].endswith(".service")
    return is_service and (shown["Type"] != "oneshot" or bool(shown["ExecStop"]))
