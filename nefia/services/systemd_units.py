"""The daemon's part of `kind: systemd`: the drop-in that gates a unit, and queries to systemd.

The drop-in is in /etc, because a package usually enables its unit: at boot, systemd would start it
before nefia runs. It is removed when the unit is no longer a service. `guard.kinds.systemd` has the
other side of the gate.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio

from nefia.api.services import UnitPartsUnlisted, UnitUngated
from nefia.base.atomic_files import write_atomically
from nefia.base.clock import NodeClock
from nefia.base.errors import ServiceFailed
from nefia.base.execute import execute
from nefia.base.program_output import Mask, cause_of_failure
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.systemd import DROP_IN_NAME, ungated_warning
from nefia.guard.kinds.systemd import GATES, SYSTEM_PATH

DROP_INS = Path("/etc/systemd/system")
MISSING_UNIT = "nefia-start-gate-was-reset.service"
"""While a later drop-in does that, the unit requires this one, which does not exist. systemd then
refuses every start, and no drop-in can remove a dependency: systemd.unit(5)."""
POLL_SECONDS = 1.0
"""The pause between checks of the drop-ins and of the running units."""

_OWNER = "# Written, and removed with the service, by the nefia whose state directory is "
_USABILITY = ("Id", "LoadState", "Type", "RemainAfterExit", "DropInPaths", "ExecCondition")
"""The properties that `_why_unusable` reads."""
_ENDING = ("ActiveState", "Result", "Job")
_PULLED_IN = ("Wants", "Requires", "BindsTo", "Upholds")
_PARTS = ("Type", "ExecStart", "ConsistsOf", "BoundBy", *_PULLED_IN)
"""The properties that `_parts_of` reads."""
ASK_SECONDS = 5.0
_SKIPPED = "Not started: only the leader runs this unit. See nefia service list."
_LOCKED = 75
_SCRIPT = (
    f"PATH={SYSTEM_PATH}; "  # The unit may have a PATH of its own.
    f'[ -e "$$0" ] && flock -ns -E {_LOCKED} 0 < "$$0"; [ $$? = {_LOCKED} ] || '
    f'{{ echo "{_SKIPPED}"; exit 1; }}'
)

_log = structlog.get_logger("nefia.services")


def drop_in(state_dir: Path, unit: str, *, is_reset: bool = False) -> str:
    """Return the drop-in. It uses ExecCondition=, since Restart= can bypass Condition...=."""
    pattern = unit.replace("\\", "?")  # EnvironmentFile= takes a glob.
    blocked = f"[Unit]\nRequires={MISSING_UNIT}\n" if is_reset else ""
    return f"""{_heading(state_dir)}
# This unit starts only while nefia holds the lease for it.
{blocked}[Service]
ExecCondition=+/bin/sh -c '{_SCRIPT}' {GATES}/%n
EnvironmentFile=-{GATES}/{pattern}.env
"""


def _heading(state_dir: Path) -> str:
    return f"{_OWNER}{json.dumps(str(state_dir))}"


def _path_of(unit: str) -> Path:
    return DROP_INS / f"{unit}.d" / DROP_IN_NAME


def gated_units(state_dir: Path) -> dict[str, str]:
    """Return the drop-ins that the daemon of this state directory has written, by unit."""
    found = {}
    for path in DROP_INS.glob(f"*.service.d/{DROP_IN_NAME}"):
        with suppress(OSError, ValueError):
            if (text := path.read_text()).startswith(_heading(state_dir)):
                found[path.parent.name.removesuffix(".d")] = text
    return found


def leaving(state_dir: Path, services: Iterable[ServiceBase]) -> list[str]:
    """Return a warning for each unit that loses its gate once `services` are in force."""
    kept = {unit for each in services for unit in each.units}
    return [ungated_warning(unit) for unit in sorted(gated_units(state_dir).keys() - kept)]


def other_owner(state_dir: Path, unit: str) -> Path | None:
    """Return the state directory of another daemon that gates this unit, if it still exists."""
    with suppress(OSError, ValueError, TypeError):
        heading = _path_of(unit).read_text().partition("\n")[0]
        owner = Path(json.loads(heading.removeprefix(_OWNER)))
        if not owner.samefile(state_dir):
            return owner
    return None


def write_gates(state_dir: Path, units: Collection[str], reset: Collection[str] = ()) -> set[str]:
    """Give these units, and no others, the drop-in. Returns the units whose file has changed.

    Those in `reset` get one that refuses every start. Another daemon's drop-in stays as it is.
    Blocks. Raises OSError.
    """
    found = gated_units(state_dir)
    texts = {unit: drop_in(state_dir, unit, is_reset=unit in reset) for unit in units}
    outdated = [unit for unit in units if found.get(unit) != texts[unit]]
    outdated = [unit for unit in outdated if not other_owner(state_dir, unit)]
    for unit in outdated:
        path = _path_of(unit)
        with suppress(FileExistsError):
            path.parent.mkdir()
            path.parent.chmod(0o755)  # The daemon's umask would hide the operator's later drop-ins.
        write_atomically(path, texts[unit].encode(), 0o644)
    unwanted = found.keys() - set(units)
    for path in map(_path_of, unwanted):
        path.unlink()
        with suppress(OSError):
            path.parent.rmdir()
    return unwanted.union(outdated)


class Units:
    """Maintains the drop-ins of one daemon's units, and notices when a running unit ends.

    `configured` returns the units of nefia.yaml, and `started` those that the guard may be running.
    A unit that still runs keeps its gate, even if a reload has taken it out of the file.
    """

    def __init__(
        self, state_dir: Path, configured: Callable[[], set[str]], started: Callable[[], set[str]]
    ) -> None:
        self._state_dir = state_dir
        self._configured = configured
        self._started = started
        self._lock = trio.Lock()
        self._changed: set[str] = set()
        """The units whose drop-in systemd has yet to read."""
        self._reset: set[str] = set()
        """The units whose gate a later drop-in has reset."""
        self._ungated: set[str] = set()
        """The units that have lost their gate, until systemd says that they are not enabled."""
        self._unlisted: list[UnitPartsUnlisted] = []
        self._threads = trio.CapacityLimiter(1)
        self._reconfigured = trio.Event()
        self._watched: dict[trio.MemorySendChannel[str], str] = {}
        """The units that run, by the channel on which their end is awaited."""

    def _wanted(self) -> set[str]:
        return self._configured() | self._started()

    def reconfigured(self) -> None:
        self._reconfigured.set()

    def remarks(self) -> list[UnitUngated | UnitPartsUnlisted]:
        return [*map(UnitUngated, sorted(self._ungated)), *self._unlisted]

    async def run(self, clock: NodeClock) -> None:
        """Keep the drop-ins and watch the units that run, until cancelled."""
        logged = ""
        while True:
            self._reconfigured = trio.Event()
            wanted = self._wanted()
            # If systemd does not answer, as during its upgrade, the units may still be fine.
            with suppress(ServiceFailed):
                await self._poll()
            try:
                await self.update()
                logged = ""
            except ServiceFailed as error:
                if error.message != logged:
                    _log.error("units_not_gated", error=error.message)
                logged = error.message
            await self._forget_disabled()
            with clock.deadline_scope(
                clock.now() + (POLL_SECONDS if wanted or logged or self._ungated else math.inf)
            ):
                await self._reconfigured.wait()

    async def end_of(self, unit: str) -> str:
        """Wait until the unit has ended, and return the reason."""
        send, receive = trio.open_memory_channel[str](1)
        self._watched[send] = unit
        try:
            return await receive.receive()
        finally:
            del self._watched[send]

    async def _poll(self) -> None:
        """Report the watched units that have ended, and stop those that run without a gate."""
        watched = dict(self._watched)
        units = sorted({*self._wanted(), *watched.values()})
        shown = dict(zip(units, await show(units, *_USABILITY, *_ENDING, *_PARTS), strict=True))
        for channel, unit in watched.items():
            if reason := _why_ended(shown[unit]):
                with suppress(trio.WouldBlock):
                    channel.send_nowait(reason)
        self._reset = {unit for unit in units if _is_reset(shown[unit])}
        if strays := [u for u in sorted(self._reset - self._started()) if not _why_ended(shown[u])]:
            await systemctl("stop", "--no-block", *strays)
        self._unlisted = await _unlisted_parts(shown)

    async def _forget_disabled(self) -> None:
        units = sorted(self._ungated)
        with suppress(ServiceFailed):
            for unit, shown in zip(units, await show(units, "UnitFileState"), strict=True):
                if not shown["UnitFileState"].startswith("enabled") or unit in self._wanted():
                    self._ungated.discard(unit)

    async def update(self) -> None:
        """Write and remove drop-ins, and have systemd read them. Raises ServiceFailed."""
        async with self._lock:
            wanted = self._wanted()
            try:
                rewritten = await trio.to_thread.run_sync(
                    write_gates,
                    self._state_dir,
                    wanted,
                    self._reset,
                    abandon_on_cancel=True,
                    limiter=self._threads,
                )
            except OSError as error:
                raise ServiceFailed(
                    f"cannot write the start gate: {error}; the daemon has to run as root, and "
                    f"its unit needs ReadWritePaths={DROP_INS}"
                ) from None
            self._changed |= rewritten
            for unit in sorted(rewritten - wanted):
                _log.warning("unit_ungated", unit=unit, meaning=ungated_warning(unit))
                self._ungated.add(unit)
            if self._changed:
                changed = set(self._changed)
                await systemctl("daemon-reload")
                # Anybody may have started them while they had no gate.
                if strays := changed & self._configured() - self._started():
                    with suppress(ServiceFailed):  # One that is not installed does not run.
                        await systemctl("stop", "--no-block", *sorted(strays))
                self._changed -= changed

    async def prepare(self, unit: str) -> tuple[str, ...]:
        """Make sure that systemd has the unit, with its gate. Returns `Start.triggers`.

        Raises ServiceFailed.
        """
        find_owner = partial(other_owner, self._state_dir, unit)
        if owner := await trio.to_thread.run_sync(find_owner, abandon_on_cancel=True):
            raise ServiceFailed(
                f"{unit} belongs to the nefia of {owner}; if that is no longer used, delete "
                f"{_path_of(unit)}"
            )
        async with self._lock:  # `update` may be about to stop it, if a reload has just added it.
            names = (*_USABILITY, "TriggeredBy")
            [shown] = await show([unit], *names)
        lacks_gate = shown["LoadState"] == "loaded" and str(GATES) not in shown["ExecCondition"]
        if not _is_reset(shown) and (lacks_gate or unit in self._reset):
            self._reset = self._reset - {unit}
            self._changed.add(unit)
            await self.update()
            [shown] = await show([unit], *names)
        if reason := _why_unusable(unit, shown):
            raise ServiceFailed(reason)
        if str(GATES) not in shown["ExecCondition"]:
            raise ServiceFailed(_no_gate(unit))
        triggers = await show(_words(shown["TriggeredBy"]), "Id", "ActiveState")
        return tuple(each["Id"] for each in triggers if each["ActiveState"] == "failed")


async def remove_gates(state_dir: Path) -> None:
    """Remove this daemon's drop-ins. A daemon without a guard has no units, and calls this."""
    if gated_units(state_dir):
        try:
            await Units(state_dir, set, set).update()
        except ServiceFailed as error:
            _log.error("units_still_gated", error=error.message)


def _words(value: str) -> list[str]:
    """Split a list of units. systemctl quotes a name that has a backslash."""
    return [word.strip('"').replace("\\\\", "\\") for word in value.split()]


def _parts_of(shown: dict[str, str]) -> set[str]:
    """Return the services that do a unit's work, as opposed to those that it merely needs."""

    def services(*names: str) -> set[str]:
        return {unit for name in names for unit in _words(shown[name]) if unit.endswith(".service")}

    pulled_in, stopped_with = services(*_PULLED_IN), services("ConsistsOf", "BoundBy")
    programs = {Path(each).name for each in re.findall(r"\{ path=(\S+)", shown["ExecStart"])}
    if shown["Type"] == "oneshot" and programs <= {"true", "echo"}:
        return stopped_with or pulled_in
    return stopped_with & pulled_in


async def _unlisted_parts(listed: dict[str, dict[str, str]]) -> list[UnitPartsUnlisted]:
    found = []
    for unit, shown in listed.items():
        parts = await show(sorted(_parts_of(shown) - listed.keys()), "Id", "LoadState")
        if installed := tuple(each["Id"] for each in parts if each["LoadState"] == "loaded"):
            found.append(UnitPartsUnlisted(unit, installed))
    return found


async def advice(services: Iterable[ServiceBase], clock: NodeClock) -> list[str]:
    """Return a warning for each unit whose work is done by others that are no services."""
    units = [unit for each in services for unit in each.units]
    with suppress(ServiceFailed), clock.deadline_scope(clock.now() + ASK_SECONDS):
        shown = dict(zip(units, await show(units, *_PARTS), strict=True))
        return [*map(str, await _unlisted_parts(shown))]
    return []  # This machine may not be the one that is to run them.


def _why_unusable(unit: str, shown: dict[str, str]) -> str:
    if shown["LoadState"] == "not-found":
        return f"{unit} is not installed"
    if shown["LoadState"] != "loaded":
        return f"{unit} is {shown['LoadState']}; see systemctl status {unit}"
    if shown["Id"] != unit:
        return f"{unit} is an alias; write unit: {shown['Id']}"
    if shown["Type"] == "oneshot" and shown["RemainAfterExit"] != "yes":
        return f"{unit} has Type=oneshot, and so needs RemainAfterExit=yes"
    return _no_gate(unit) if _is_reset(shown) else ""


def _is_reset(shown: dict[str, str]) -> bool:
    return DROP_IN_NAME in shown["DropInPaths"] and str(GATES) not in shown["ExecCondition"]


def _no_gate(unit: str) -> str:
    return (
        f"a drop-in resets ExecCondition=, so {unit} must not start on this node; "
        f"see systemctl cat {unit}"
    )


async def why_cannot_run(units: Sequence[str]) -> str:
    """Return the reason why this node could not run one of the units, or ""."""
    try:
        reasons = map(_why_unusable, units, await show(units, *_USABILITY))
    except ServiceFailed as error:
        return error.message
    return next(filter(None, reasons), "")


async def why_ended(*units: str) -> list[str]:
    """Return why each unit has ended; "" while it is active or restarting. Raises ServiceFailed."""
    return [_why_ended(each) for each in await show(units, "Id", *_ENDING)]


def _why_ended(shown: dict[str, str]) -> str:
    if shown["ActiveState"] not in ("inactive", "failed") or shown["Job"]:
        return ""
    unit = shown["Id"]
    return f"{unit} is {shown['ActiveState']} ({shown['Result']}); see journalctl -u {unit}"


async def logged_cause(unit: str, seconds: float, mask: Mask) -> str:
    """Return the cause of a failure from what the unit has printed within the last `seconds`."""
    match = (f"_SYSTEMD_UNIT={unit}", f"--since=-{math.ceil(seconds)}s")
    try:
        output = await execute(("journalctl", "--quiet", "--output=cat", "--lines=20", *match))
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


async def show(units: Sequence[str], *names: str) -> list[dict[str, str]]:
    """Return properties of each unit. Their lines are joined. Raises ServiceFailed."""
    if not units:
        return []
    output = await systemctl("show", f"--property={','.join(names)}", *units)
    found = []
    for paragraph in output.split("\n\n"):
        shown = dict.fromkeys(names, "")
        for name, _, value in (line.partition("=") for line in paragraph.splitlines()):
            if name in shown:
                shown[name] += value
        found.append(shown)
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
