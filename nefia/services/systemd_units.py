"""The daemon's part of `kind: systemd`: the drop-in that gates a unit, and queries to systemd.

The drop-in is in /etc, because a package usually enables its unit: at boot, systemd would start it
before nefia runs. For the same reason, a unit that is no longer a service keeps it until it is
disabled. `guard.kinds.systemd` has the other side of the gate.

A drop-in has no effect until systemd has read it, and the daemon can die between any two steps. So
it does not remember which steps it has taken. Every second it asks systemd which gates are in force
and which units run, and corrects what is wrong. The exception is a deleted drop-in, which leaves no
trace: if the daemon dies before its `daemon-reload`, that gate stays in force until the next one.
"""

import json
import math
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from nefia.api.remarks import MachineFault, Remark
from nefia.api.remarks.units import (
    StrayUnitRuns,
    UnitFileChanged,
    UnitStillGated,
)
from nefia.api.remarks.workers import WorkerBehindShell
from nefia.base.atomic_files import write_atomically
from nefia.base.clock import NodeClock
from nefia.base.errors import ServiceFailed
from nefia.base.execute import execute
from nefia.base.mask import Mask
from nefia.base.program_output import cause_of_failure
from nefia.config.schema.compose import SLICE_PREFIX
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.systemd import DROP_IN_NAME, SCHEDULED_JOBS
from nefia.config.units import ASK_SECONDS, Shown, parse_shown, words
from nefia.config.units import DROP_INS as DROP_INS
from nefia.guard.kinds.systemd import GATES, SYSTEM_PATH
from nefia.services import toggles, unit_review, worker_units
from nefia.services.unit_journal import JOURNALCTL
from nefia.services.unit_review import REVIEWED, SCHEDULE, STARTED_BY, idle_timers

MISSING_UNIT = "nefia-start-gate-was-reset.service"
"""A later drop-in can remove the gate, by resetting ExecCondition=. The gated unit is then made to
require this unit, which does not exist. So systemd refuses every start, and no drop-in can remove a
dependency: systemd.unit(5)."""
POLL_SECONDS = 1.0
"""The pause between checks of the drop-ins and of the running units."""
POLLS_PER_REVIEW = 10
"""A unit that has not changed is reviewed this rarely, since its scripts or helpers may have."""

OWNER = "# Written, and removed with the service, by the nefia whose state directory is "
_USABILITY = ("Id", "LoadState", "DropInPaths", "ExecCondition", *SCHEDULE)
"""The properties that `_why_unusable` reads."""
_ENDING = ("ActiveState", "Result", "Job")
_POLLED = (*_USABILITY, *_ENDING, *REVIEWED, "SubState", "NeedDaemonReload", *worker_units.POLLED)
_SKIPPED = "Not started: only the leader runs this unit. See nefia service list."
_LOCKED = 75
_SCRIPT = (
    f"PATH={SYSTEM_PATH}; "  # The unit may have a PATH of its own.
    f'[ -e "$$0" ] && flock -ns -E {_LOCKED} 0 < "$$0"; [ $$? = {_LOCKED} ] || '
    f'{{ echo "{_SKIPPED}"; exit 1; }}'
)

_log = structlog.get_logger("nefia.services")


def drop_in(state_dir: Path, unit: str, *, is_reset: bool = False, stop_seconds: int = 0) -> str:
    """Return the drop-in. It uses ExecCondition=, since Restart= can bypass Condition...=.

    `stop_seconds` replaces the unit's TimeoutStopSec=, unless it is 0.
    """
    pattern = unit.replace("\\", "?")  # EnvironmentFile= takes a glob.
    blocked = f"Requires={MISSING_UNIT}\n" if is_reset else ""
    timeout = f"TimeoutStopSec={stop_seconds}\n" if stop_seconds else ""
    return f"""{heading_of(state_dir)}
# This unit starts only while nefia holds the lease for it.
[Unit]
# At a shutdown, it runs until nefia stops it.
Before=nefia-stop-order.service
{blocked}[Service]
ExecCondition=+/bin/sh -c '{_SCRIPT}' {GATES}/%n
EnvironmentFile=-{GATES}/{pattern}.env
{timeout}"""


def _stop_seconds_in(text: str) -> int:
    """Return the `stop_seconds` that a drop-in was written with."""
    found = re.search(r"^TimeoutStopSec=(\d+)$", text, re.MULTILINE)
    return int(found[1]) if found else 0


def heading_of(state_dir: Path) -> str:
    return f"{OWNER}{json.dumps(str(state_dir))}"


def _path_of(unit: str) -> Path:
    return DROP_INS / f"{unit}.d" / DROP_IN_NAME


def gated_units(state_dir: Path) -> dict[str, str]:
    """Return the drop-ins that the daemon of this state directory has written, by unit."""
    found = {}
    for path in DROP_INS.glob(f"*.service.d/{DROP_IN_NAME}"):
        with suppress(OSError, ValueError):
            if (text := path.read_text()).startswith(heading_of(state_dir)):
                found[path.parent.name.removesuffix(".d")] = text
    return found


def gated_slices(state_dir: Path) -> dict[str, str]:
    """Return the unit files that this daemon has written for Compose projects, by slice."""
    found = {}
    for path in DROP_INS.glob(f"{SLICE_PREFIX}*.slice"):
        with suppress(OSError, ValueError):
            if (text := path.read_text()).startswith(heading_of(state_dir)):
                found[path.name] = text
    return found


def other_owner(state_dir: Path, unit: str) -> Path | None:
    """Return the state directory of another daemon that gates this unit, if it still exists."""
    return owner_of(state_dir, _path_of(unit))


def owner_of(state_dir: Path, path: Path) -> Path | None:
    """Return the state directory of another daemon that has written a gate, if it still exists."""
    with suppress(OSError, ValueError, TypeError):
        heading = path.read_text().partition("\n")[0]
        owner = Path(json.loads(heading.removeprefix(OWNER)))
        if not owner.samefile(state_dir):
            return owner
    return None


def write_gates(
    state_dir: Path,
    units: Collection[str],
    reset: Collection[str] | None = None,
    stop_seconds: Mapping[str, int] | None = None,
    kept: Collection[str] = (),
) -> set[str]:
    """Give these units the drop-in, and take it from all others but the `kept` ones.

    Returns the units whose file has changed.

    The units in `reset` get a drop-in that refuses every start, and those in `stop_seconds` get
    that TimeoutStopSec=. For either, None keeps what the drop-ins have. Another daemon's drop-in
    stays as it is. Blocks. Raises OSError.
    """
    found = gated_units(state_dir)
    if reset is None:
        reset = [unit for unit, text in found.items() if MISSING_UNIT in text]
    if stop_seconds is None:
        stop_seconds = {unit: _stop_seconds_in(text) for unit, text in found.items()}
    texts = {
        unit: drop_in(
            state_dir, unit, is_reset=unit in reset, stop_seconds=stop_seconds.get(unit, 0)
        )
        for unit in units
    }
    outdated = [unit for unit in units if found.get(unit) != texts[unit]]
    outdated = [unit for unit in outdated if not other_owner(state_dir, unit)]
    for unit in outdated:
        path = _path_of(unit)
        with suppress(FileExistsError):
            path.parent.mkdir()
            path.parent.chmod(0o755)  # The daemon's umask would hide the operator's later drop-ins.
        write_atomically(path, texts[unit].encode(), 0o644)
    unwanted = found.keys() - {*units, *kept}
    for path in map(_path_of, unwanted):
        path.unlink()
        with suppress(OSError):
            path.parent.rmdir()
    return unwanted.union(outdated)


class Prepared(NamedTuple):
    """What the guard has to know of a unit; see `Start`."""

    triggers: tuple[str, ...]
    is_oneshot: bool


class Units:
    """Maintains the drop-ins of one daemon's units, and notices when a running unit ends.

    `configured` returns the units of nefia.yaml, and `started` those that the guard may be running.
    A unit that still runs keeps its gate, even if a reload has taken it out of the file. `workers`
    returns the units among both that are workers (`worker_units.stop_seconds`).
    """

    def __init__(
        self,
        state_dir: Path,
        configured: Callable[[], set[str]],
        started: Callable[[], set[str]],
        workers: Callable[[], Mapping[str, int]] = dict,
        services: Callable[[], Sequence[ServiceBase]] = tuple,
    ) -> None:
        self._workers = workers
        self._services = services
        self._state_dir = state_dir
        self._configured = configured
        self._started = started
        self._lock = trio.Lock()
        """Held from a question to systemd until the answer has been acted on. Otherwise a unit
        could be stopped as a stray just after the leader has started it."""
        self._reloaded_in_vain: set[str] = set()
        """The units whose drop-in was still not in force after a `daemon-reload`, for example
        because a file of the same name hides it. Reloading every second would not help them."""
        self._ungated: set[str] = set()
        """The units whose drop-in has been deleted, until systemd has forgotten it."""
        self._kept: dict[str, tuple[str, ...]] = {}
        """The units that have left the services and keep their gate, with `_enabled_starters`."""
        self._unstoppable: dict[str, str] = {}
        """The error of each stray unit that systemd did not stop at the last poll."""
        self._changed: list[str] = []
        """The units whose files systemd has yet to read. That waits for their next start, because
        a `daemon-reload` also applies the unfinished edits of all other units."""
        self._types: dict[str, str] = {}
        """The Type= of each unit, as systemd has last shown it."""
        self._toggles = toggles.Toggles(systemctl, show)
        self._mistakes: list[Remark] = []
        self._reviewed: dict[str, Shown] = {}
        self._polls_since_review = 0
        self._threads = trio.CapacityLimiter(1)
        self._reconfigured = trio.Event()
        self._watched: dict[trio.MemorySendChannel[str], str] = {}
        """The units that run, by the channel on which their end is awaited."""

    def _wanted(self) -> set[str]:
        return self._configured() | self._started()

    def reconfigured(self) -> None:
        self._reconfigured.set()

    def may_be_oneshot(self, unit: str) -> bool:
        """Until systemd has answered, any unit may be the one that mounts a volume."""
        return self._types.get(unit, "oneshot") == "oneshot"

    def remarks(self) -> list[Remark]:
        strays = [StrayUnitRuns(unit, error) for unit, error in self._unstoppable.items()]
        kept = [UnitStillGated(unit, enabled) for unit, enabled in self._kept.items()]
        changed = map(UnitFileChanged, self._changed)
        return [*strays, *kept, *changed, *self._mistakes, *self._toggles.remarks()]

    async def run(self, clock: NodeClock) -> None:
        """Keep the drop-ins and watch the units that run, until cancelled."""
        logged = ""
        while True:
            self._reconfigured = trio.Event()
            wanted = self._wanted()
            try:
                await self.update()
                logged = ""
            except ServiceFailed as error:
                if error.message != logged:
                    _log.error("units_not_gated", error=error.message)
                logged = error.message
            is_busy = wanted or logged or self._kept or self._ungated or toggles.marked()
            pause = POLL_SECONDS if is_busy else math.inf
            with clock.deadline_scope(clock.now() + pause):
                await self._reconfigured.wait()

    async def end_of(self, unit: str) -> str:
        """Wait until the unit has ended, and return the reason."""
        send, receive = trio.open_memory_channel[str](1)
        self._watched[send] = unit
        try:
            return await receive.receive()
        finally:
            del self._watched[send]

    async def update(self) -> None:
        """Bring the drop-ins and systemd into line with the services. Raises ServiceFailed."""
        async with self._lock:
            wanted = self._wanted()
            shown = await self._poll(wanted)
            rewritten = await self._write(wanted, shown)
            self._reloaded_in_vain -= rewritten
            if rewritten or self._unread(wanted, shown) - self._reloaded_in_vain:
                await systemctl("daemon-reload")
                shown = await self._poll(wanted)  # Anybody may have started a unit until now.
                self._reloaded_in_vain = self._unread(wanted, shown)
            elif shown is not None:
                self._reloaded_in_vain &= self._unread(wanted, shown)
            if shown is not None:
                self._ungated = {unit for unit in self._ungated if _has_drop_in(shown[unit])}
            with suppress(ServiceFailed):  # The next poll tries again.
                await self._toggles.update(await self._own_toggles(), self._started())
        if shown is not None:
            self._changed = sorted(u for u in wanted if shown[u]["NeedDaemonReload"] == "yes")
            with suppress(ServiceFailed):
                await self._review({unit: shown[unit] for unit in sorted(wanted)})

    async def _own_toggles(self) -> set[str]:
        return {unit for unit in toggles.marked() if not await self._other_owner(unit)}

    async def _review(self, listed: dict[str, Shown]) -> None:
        self._polls_since_review += 1
        if listed == self._reviewed and self._polls_since_review < POLLS_PER_REVIEW:
            return
        workers = (unit for unit in listed if unit in self._workers())
        behind_shell = [unit for unit in workers if worker_units.has_shell_as_main(listed[unit])]
        faults = await unit_review.faults(listed, show, self._services())
        self._mistakes = [*faults, *map(WorkerBehindShell, behind_shell)]
        self._reviewed = listed
        self._polls_since_review = 0

    async def _poll(self, wanted: set[str]) -> dict[str, Shown] | None:
        """Ask systemd about the units, report those that have ended, and stop the strays.

        Returns None if systemd does not answer, as during its upgrade. The units may still be fine.
        """
        watched = dict(self._watched)
        started_before = self._started()
        marked = toggles.marked()  # A dead guard may have left one that is no service any more.
        units = {*wanted, *self._ungated, *watched.values(), *marked}
        try:
            shown = await _show_by_unit(units, *_POLLED)
        except ServiceFailed:
            return None
        self._types = {unit: shown[unit]["Type"] for unit in shown}
        for channel, unit in watched.items():
            if reason := _why_ended(shown[unit]):
                with suppress(trio.WouldBlock):
                    channel.send_nowait(reason)
            elif unit in self._workers() and worker_units.lingers_after_crash(shown[unit]):
                with suppress(ServiceFailed):  # The next poll tries again.
                    await systemctl("kill", "--signal=SIGKILL", unit)
        must_not_run = (self._configured() | marked) - started_before - self._started()
        self._unstoppable = {
            unit: error
            for unit, error in self._unstoppable.items()
            if unit in must_not_run and unit in shown and _runs(shown[unit])
        }
        for unit in shown:
            if unit in must_not_run and _runs(shown[unit]):
                await self._stop_stray(unit)
        return shown

    async def _stop_stray(self, unit: str) -> None:
        """Stop a unit that runs without the lease. It was started while it had no gate."""
        if await self._other_owner(unit):
            return
        try:
            await systemctl("stop", "--no-block", unit)
        except ServiceFailed as error:  # The next poll tries again.
            if unit not in self._unstoppable:
                _log.error("stray_unit_runs", unit=unit, error=error.message)
            self._unstoppable[unit] = error.message
        else:
            _log.warning("stray_unit_stopped", unit=unit)

    async def _other_owner(self, unit: str) -> Path | None:
        find_owner = partial(other_owner, self._state_dir, unit)
        return await trio.to_thread.run_sync(find_owner, abandon_on_cancel=True)

    async def _write(self, wanted: set[str], shown: dict[str, Shown] | None) -> set[str]:
        """Write and remove drop-ins, and return the units whose file has changed."""
        reset = None if shown is None else [unit for unit in shown if _is_reset(shown[unit])]
        timeouts = None if shown is None else worker_units.to_raise(self._workers(), shown)
        await self._find_kept(wanted)
        write = partial(write_gates, self._state_dir, wanted, reset, timeouts, [*self._kept])
        try:
            rewritten = await trio.to_thread.run_sync(
                write, abandon_on_cancel=True, limiter=self._threads
            )
        except OSError as error:
            raise ServiceFailed(
                f"cannot write the start gate: {error}; the daemon has to run as root, and "
                f"its unit needs ReadWritePaths={DROP_INS}"
            ) from None
        for unit in sorted(rewritten - wanted):
            _log.info("unit_ungated", unit=unit)
            self._ungated.add(unit)
        return rewritten

    async def _find_kept(self, wanted: set[str]) -> None:
        gated = await trio.to_thread.run_sync(
            gated_units, self._state_dir, abandon_on_cancel=True, limiter=self._threads
        )
        kept = {}
        for unit in sorted(gated.keys() - wanted):
            try:
                enabled = await _enabled_starters(unit, but=wanted)
            except ServiceFailed:
                enabled = (unit,)  # It may be enabled, and the next poll asks again.
            if enabled:
                kept[unit] = enabled
        self._kept = kept

    def _unread(self, wanted: set[str], shown: dict[str, Shown] | None) -> set[str]:
        """Return the units for which systemd has yet to read a new drop-in, or a deletion."""
        if shown is None:
            return set()
        lacking = {unit for unit in wanted if not _is_in_force(shown[unit])}
        left = self._ungated - wanted
        lingering = {unit for unit in shown if unit in left and _has_drop_in(shown[unit])}
        return lacking | lingering | worker_units.too_short(self._workers(), shown)

    async def prepare(self, unit: str) -> Prepared:
        """Make sure that systemd has the unit, with its gate. Raises ServiceFailed."""
        if owner := await self._other_owner(unit):
            raise ServiceFailed(
                f"{unit} belongs to the nefia of {owner}; if that is no longer used, delete "
                f"{_path_of(unit)}"
            )
        names = (*_USABILITY, "Requires", "NeedDaemonReload")
        async with self._lock:  # `update` may be about to stop it, if a reload has just added it.
            await self._toggles.before_start(unit)
            [shown] = await show([unit], *names)
        if shown["NeedDaemonReload"] == "yes":  # Otherwise it would start from its old file.
            await systemctl("daemon-reload")
            [shown] = await show([unit], *names)
        if not _is_in_force(shown):
            await self.update()
            [shown] = await show([unit], *names)
        if reason := _why_unusable(unit, shown):
            raise ServiceFailed(reason)
        if not _has_gate(shown):
            raise ServiceFailed(_no_gate(unit))
        triggers = await show(words(shown["TriggeredBy"]), "Id", "ActiveState")
        failed = tuple(each["Id"] for each in triggers if each["ActiveState"] == "failed")
        return Prepared(failed, is_oneshot=shown["Type"] == "oneshot")


async def _enabled_starters(unit: str, *, but: Collection[str]) -> tuple[str, ...]:
    """Return the units to disable so that `unit` does not start at a boot. Raises ServiceFailed.

    A timer does not count, since a scheduled job is meant to start on every node.
    """
    [shown] = await show([unit], "UnitFileState", *STARTED_BY)
    starters = {each for name in STARTED_BY for each in words(shown[name])}
    targets = {each for each in starters if each.endswith(".target")}
    if shown["UnitFileState"] == "enabled" or (shown["UnitFileState"] == "generated" and targets):
        return (unit,)
    others = {each for each in starters if each not in but and not each.endswith(".timer")}
    found = await _show_by_unit(others - targets, "UnitFileState")
    return tuple(name for name, each in found.items() if each["UnitFileState"] == "enabled")


async def faults(services: Sequence[ServiceBase], clock: NodeClock) -> list[MachineFault]:
    """Return a fault for each unit that would do harm as a service."""
    units = [unit for each in services for unit in each.units]
    with suppress(ServiceFailed), clock.deadline_scope(clock.now() + ASK_SECONDS):
        return await unit_review.faults(await _show_by_unit(units, *REVIEWED), show, services)
    return []  # This machine may not be the one that is to run them.


def _why_unusable(unit: str, shown: Shown) -> str:
    if shown["LoadState"] == "not-found":
        return f"{unit} is not installed"
    if shown["LoadState"] != "loaded":
        return f"{unit} is {shown['LoadState']}; see systemctl status {shlex.quote(unit)}"
    if shown["Id"] != unit:
        return f"{unit} is an alias; write unit: {shown['Id']}"
    if shown["Type"] == "oneshot" and shown["RemainAfterExit"] != "yes":
        return _ends_by_itself(unit, idle_timers(shown))
    return _no_gate(unit) if _is_reset(shown) else ""


def _ends_by_itself(unit: str, timers: Sequence[str]) -> str:
    """Return the advice for a oneshot unit. RemainAfterExit= would stop its timer for good."""
    if timers:
        return (
            f"{unit} is the job of {timers[0]}, and cannot be a service; to run it on one machine "
            f"only, follow {SCHEDULED_JOBS}"
        )
    return (
        f"{unit} has Type=oneshot. To run once on each new leader, it needs RemainAfterExit=yes; "
        f"to run on a schedule, follow {SCHEDULED_JOBS}"
    )


def _is_reset(shown: Shown) -> bool:
    """Return True if systemd has read the gate, and then a later drop-in that removes it."""
    return _has_drop_in(shown) and not _has_gate(shown)


def _has_drop_in(shown: Shown) -> bool:
    return DROP_IN_NAME in shown["DropInPaths"]


def _has_gate(shown: Shown) -> bool:
    return str(GATES) in shown["ExecCondition"]


def _is_in_force(shown: Shown) -> bool:
    """Return True if systemd uses the drop-in that this unit should have."""
    if shown["LoadState"] != "loaded":
        return True  # It cannot start, and systemd reads its drop-ins when it loads the unit.
    refuses_every_start = MISSING_UNIT in words(shown["Requires"])
    if _has_gate(shown):
        return not refuses_every_start
    return refuses_every_start


def _runs(shown: Shown) -> bool:
    """Return True if the unit is active, or is starting and has got past its gate."""
    if shown["ActiveState"] in ("inactive", "failed", "deactivating"):
        return False
    return shown["SubState"] != "condition"


def _no_gate(unit: str) -> str:
    return (
        f"a drop-in resets ExecCondition=, so {unit} must not start on this node; "
        f"see systemctl cat {shlex.quote(unit)}"
    )


async def why_cannot_run(units: Sequence[str]) -> str:
    """Return the reason why this node could not run one of the units, or ""."""
    try:
        reasons = map(_why_unusable, units, await show(units, *_USABILITY), strict=False)
    except ServiceFailed as error:
        return error.message
    return next(filter(None, reasons), "")


async def why_ended(*units: str) -> list[str]:
    """Return why each unit has ended; "" while it is active or restarting. Raises ServiceFailed."""
    return [_why_ended(each) for each in await show(units, "Id", *_ENDING)]


def _why_ended(shown: Shown) -> str:
    if shown["ActiveState"] not in ("inactive", "failed") or shown["Job"]:
        return ""
    unit = shown["Id"]
    where = f"journalctl -u {shlex.quote(unit)}"
    return f"{unit} is {shown['ActiveState']} ({shown['Result']}); see {where}"


async def logged_cause(unit: str, seconds: float, mask: Mask) -> str:
    """Return the cause of a failure from what the unit has printed within the last `seconds`."""
    match = (f"_SYSTEMD_UNIT={unit}", f"--since=-{math.ceil(seconds)}s")
    try:
        output = await execute((*JOURNALCTL, "--output=cat", "--lines=20", *match))
    except OSError:
        return ""
    return cause_of_failure(mask.output(output.rpartition(_SKIPPED)[2]))


async def reload(unit: str) -> str | None:
    """Reload a unit, as `Service.reload` describes."""
    [shown] = await show([unit], "CanReload")
    if shown["CanReload"] != "yes":
        return f"{unit} has no ExecReload="
    await systemctl("reload", unit)
    return None


async def _show_by_unit(units: Collection[str], *names: str) -> dict[str, Shown]:
    ordered = sorted(units)
    return dict(zip(ordered, await show(ordered, *names), strict=True))


async def show(units: Sequence[str], *names: str) -> list[Shown]:
    """Return properties of each unit. Their lines are joined. Raises ServiceFailed."""
    if not units:
        return []
    output = await systemctl("show", f"--property={','.join(names)}", *units)
    found = parse_shown(output, names)
    if len(found) != len(units):
        raise ServiceFailed(f"systemctl show describes {len(found)} units, not {len(units)}")
    return found


async def systemctl(*arguments: str) -> str:
    """Run systemctl, and return its output. Raises ServiceFailed."""
    try:
        return await execute(("systemctl", *arguments, "--no-ask-password"))
    except OSError as error:
        cause = str(error).removeprefix("systemctl: ")
        raise ServiceFailed(f"systemctl {arguments[0]} failed: {cause}") from None
