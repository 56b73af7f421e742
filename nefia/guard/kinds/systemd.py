"""The plan of a systemd unit, which ties it to the lease.

The unit's processes belong to systemd, so four mechanisms tie them to the guard:

* The **start gate**. The guard holds a lock on `/run/nefia-units/UNIT` while the unit may run. A
  drop-in (`services.systemd_units`) tests that lock before every start, whoever asks for the start.
* `cgroup.kill` on the unit's cgroup, by which the guard ends it without the help of systemd.
* The **fence unit**, a transient unit that waits for the same lock and then kills the unit's
  cgroup. However the fence unit ends, systemd also stops and kills the unit. This ends the unit
  when the guard dies, and ends a start that passed the gate just before it closed.
* A stuck guard keeps its lock. Its watchdog and its daemon then close the gate, kill the unit's
  cgroup, and end the fence unit.

A oneshot unit whose start leaves no process is a **toggle**, such as one that mounts a volume. A
kill ends nothing of it. Only its ExecStop= does, and `umount` fails while a database still has its
files open. So when a tenure ends, neither the guard nor the fence unit stops a toggle at once. The
clean-up does, after all other services are gone. If that stop fails, the daemon repeats it
(`services.toggles`).
"""

import fcntl
import os
import re
import shlex
import signal
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from attrs import evolve

from nefia.base.protection import OOM_SCORE
from nefia.config.queue_worker import planned_stop_seconds
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.plan import Do, Plan, Run
from nefia.linux import cgroups
from nefia.linux.syscalls import is_locked

GATES = Path("/run/nefia-units")
"""The directory of the start gates. Only root may enter it: anybody who could lock a file there
could start the unit."""
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
"""The PATH of the commands that systemd runs for nefia."""
TOGGLE_SUFFIX = ".toggle"
"""`GATES` has a file with this suffix from the start of a toggle until its stop has succeeded. It
holds the unit's variables, and the daemon removes it."""

_GATE_PATTERNS = ("*.service", "*.service.closed", "*.slice", "*.slice.closed")


def own_unit() -> str:
    """Return the unit whose main process this is; empty if there is none."""
    if os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):  # systemd.exec(5)
        with suppress(OSError):
            parts = reversed(cgroups.path_of(os.getpid()).parts)
            return next((part for part in parts if part.endswith(".service")), "")
    return ""


def plan_of(
    config: SystemdConfig,
    environment: Mapping[str, str],
    triggers: Sequence[str],
    *,
    is_oneshot: bool = False,
) -> Plan:
    """Return a unit's plan. `environment` is for its processes; for the rest, see `Start`."""
    unit = _Unit(config.unit)
    start = _systemctl("start", *triggers, unit.name)
    late_stop_seconds = planned_stop_seconds(config) if is_oneshot else None
    return Plan(
        start=(
            Do(f"open the start gate of {unit.name}", lambda: unit.open_gate(environment)),
            # The mark comes first, since a start that is killed may have done its work.
            Do(f"mark {unit.name}", lambda: unit.mark_as_toggle(is_oneshot)),
            _fence_unit(unit, keeps_loaded=config.is_worker, spares_toggle=is_oneshot),
            # Starts that the gate has refused count towards the start limit too.
            _systemctl("reset-failed", unit.name, *triggers, may_fail=True),
            evolve(start, seconds=config.own_start_seconds or None),
            Do(f"look at {unit.name}", unit.unmark_if_it_has_processes),
        ),
        stop=(
            Do(f"close the start gate of {unit.name}", unit.close_gate),
            *([_finish_jobs(unit)] if config.is_worker else []),
            _stop(unit),
            _judge_stop(unit),
            Do(f"stop {unit.name}", unit.require_no_processes),
        ),
        stops_unready=True,
        stops_last=lambda: unit.is_toggle,
        may_unmount=is_oneshot,
        fence=unit.fence,
        after=(*_removal(unit, late_stop_seconds), _forget_failure(unit)),
        is_present=unit.is_present,
    )


def plan_of_slice(gated: GatedSlice, settings: str, needed: Sequence[str]) -> Plan:
    """Return the part of a plan that opens and fences a slice. See `GatedSlice.settings_file`.

    At a shutdown, the `needed` units stop only after the service has.
    """
    return Plan(
        start=(
            Do(f"open the start gate of {gated.name}", lambda: gated.open_with(settings)),
            _fence_unit(gated, after=needed),
            _systemctl("start", gated.name),
            Do(f"open {gated.name}", gated.admit_cgroups),
        ),
        fence=gated.fence,
        after=_removal(gated),
        is_present=gated.is_present,
    )


def removal_of(name: str) -> Plan:
    """Return a plan that stops a unit or a slice, unless the guard of another daemon runs it."""
    unit = _named(name)

    def leftovers() -> Iterator[Run | Do]:
        if not unit.has_guard():
            yield from _removal(unit)

    return Plan(
        leftovers=leftovers(),
        fence=lambda: None if unit.has_guard() else unit.fence(),
        is_present=lambda: not unit.has_guard() and unit.is_present(),
    )


def units_of(guard: int) -> list[str]:
    """Return the units whose gates the guard with this PID has opened, and not yet removed."""
    found = []
    with suppress(OSError):
        for gate in (it for pattern in _GATE_PATTERNS for it in GATES.glob(pattern)):
            with suppress(FileNotFoundError):
                if gate.read_bytes() == b"%d" % guard:
                    found.append(gate.name.removesuffix(".closed"))
    return found


def processes_of(name: str) -> list[int]:
    """Return the processes of a unit, or none without cgroup v2."""
    return _Unit(name).processes()


def kill_unit(name: str) -> None:
    """Kill a unit in place of its guard, so that it cannot restart. Raises OSError."""
    unit = _named(name)
    unit.close_gate()
    unit.fence()


def end_fence_units(names: Collection[str]) -> None:
    """Have systemd stop and kill the units too, as after a guard's death. Blocks. Raises OSError.

    This ends a start that has just passed its gate, and works without cgroup v2.
    """
    kill = ("systemctl", "--no-ask-password", "kill", "--kill-who=main", "--signal=SIGKILL")
    argv = (*kill, *(_named(name).fence_unit for name in names))
    quiet = [(os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)]  # They may have ended already.
    os.waitpid(os.posix_spawnp(argv[0], argv, {}, file_actions=quiet, setsigmask=()), 0)


def _removal(unit: _Unit, seconds: float | None = None) -> tuple[Run, Run, Do]:
    """Stop both units. systemctl returns when they are inactive, so no job is left pending."""
    return (
        # If the guard is about to stop too, the fence unit would wait for that, and the switchover
        # that has to come first would wait for the fence unit.
        _systemctl("stop", "--job-mode=ignore-dependencies", unit.fence_unit, may_fail=True),
        evolve(_stop(unit, may_fail=True), seconds=seconds),
        Do(f"remove the files of {unit.name}", unit.remove_files),
    )


def _systemctl(verb: str, *units: str, may_fail: bool = False) -> Run:
    argv = ("systemctl", "--no-ask-password", verb, *units)
    return _run(argv, f"systemctl {verb} {' '.join(units)}", may_fail=may_fail)


def _stop(unit: _Unit, *, may_fail: bool = False) -> Run:
    """Stop a unit. At a shutdown, it must not wait its turn, which comes after the daemon's exit.

    See packaging/nefia-stop-order.service.
    """
    script = """
        mode=replace
        [ "$(systemctl is-system-running)" != stopping ] || mode=ignore-dependencies
        exec systemctl --no-ask-password stop --job-mode="$mode" "$0"
    """
    return _run(("sh", "-c", script, unit.name), f"systemctl stop {unit.name}", may_fail=may_fail)


def _judge_stop(unit: _Unit) -> Run:
    """`systemctl stop` succeeds even if the unit's stop has failed, or if systemd has killed it."""
    script = """
        eval "$(systemctl show --property=ActiveState,Result "$0")"
        [ "$ActiveState" = failed ] && [ ! -e "$1" ] || exit 0
        case $Result in
            timeout) echo "systemd has killed it after its TimeoutStopSec=" ;;
            *) echo "systemd's result is $Result" ;;
        esac
        exit 1
    """
    return Run(("sh", "-c", script, unit.name, str(unit.toggle_file)), what=f"stop {unit.name}")


def _forget_failure(unit: _Unit) -> Run:
    """A toggle stays failed, by which the daemon knows that it has to repeat the stop."""
    script = '[ -e "$1" ] || exec systemctl --no-ask-password reset-failed "$0"'
    argv = ("sh", "-c", script, unit.name, str(unit.toggle_file))
    return _run(argv, f"systemctl reset-failed {unit.name}", may_fail=True)


def _run(argv: tuple[str, ...], what: str, *, may_fail: bool) -> Run:
    if may_fail:  # systemctl would complain of each unit that is inactive and so not loaded.
        argv = ("env", "SYSTEMD_LOG_LEVEL=crit", *argv)
    return Run(argv, may_fail=may_fail, what=what)


def _finish_jobs(unit: _Unit) -> Run:
    """Send the unit's KillSignal= to its main process alone, and wait for that process's exit.

    `systemctl stop` would by default signal the jobs too, and hold up the stops of the units that
    this one is ordered after. A unit without a main process is left to that.

    Beside an ExecStop=, KillSignal= is often the last resort, such as SIGQUIT. Such a unit gets
    SIGTERM instead, unless its signal is SIGINT. So does any unit with SIGKILL or SIGCONT.
    """
    script = f"""
        eval "$(systemctl show --property=MainPID,KillSignal "$0")"
        [ "${{MainPID:-0}}" != 0 ] || exit 0
        case $KillSignal in
            {signal.SIGTERM:d} | {signal.SIGINT:d}) ;;
            {signal.SIGKILL:d} | {signal.SIGCONT:d}) KillSignal=SIGTERM ;;
            *) [ -z "$(systemctl show --property=ExecStop --value "$0")" ] || KillSignal=SIGTERM ;;
        esac
        systemctl --no-ask-password kill --kill-who=main --signal="$KillSignal" "$0" || exit
        while [ -e "/proc/$MainPID" ]; do sleep 0.05; done
    """
    return Run(("sh", "-c", script, unit.name), may_fail=True, what=f"let {unit.name} finish")


def _fence_unit(
    unit: _Unit,
    *,
    keeps_loaded: bool = False,
    spares_toggle: bool = False,
    after: Sequence[str] = (),
) -> Run:
    """Start the fence unit. Its ExecStopPost= works even if its waiting process is frozen.

    systemd forgets how an inactive unit has ended, unless another unit refers to it. With
    `keeps_loaded` the fence unit does, by a dependency that has no other effect.
    """
    name = unit.name.replace("\\", "\\\\")
    stop = f"sh {GATES}/{name}.stop" if spares_toggle else f"systemctl stop --no-block {name}"
    properties = [
        f"Description=nefia, kills {unit.name} when the lease ends",
        "DefaultDependencies=no",  # At a shutdown, the switchover comes first.
        "KillSignal=SIGKILL",
        "Nice=-20",
        "CPUWeight=10000",  # It competes with the units of the daemon and the guard.
        f"OOMScoreAdjust={OOM_SCORE}",
        "StandardOutput=null",
        f"Environment=PATH={SYSTEM_PATH}",
        # The script comes first: on a busy machine each systemctl takes much of the stop budget.
        f"ExecStopPost=-sh {GATES}/{name}.kill",
        f"ExecStopPost=-{stop}",
        f"ExecStopPost=-systemctl kill --signal=SIGKILL {name}",
    ]
    properties += [f"After={each}" for each in after]
    if keeps_loaded:
        properties.append(f"PropagatesReloadTo={name}")
    if guard := own_unit():
        properties += [f"BindsTo={guard}", f"Before={guard}"]
    options = ("--quiet", "--collect", "--no-ask-password", f"--unit={unit.fence_unit}")
    argv = ("systemd-run", *options, *(f"--property={each}" for each in properties))
    return Run((*argv, "sh", str(unit.kill_script), "wait"), what=f"systemd-run {unit.fence_unit}")


def _kill_script(unit: _Unit) -> str:
    """Return a script that kills the unit's cgroup; with an argument, once the lock is free.

    It starts no process after the wait, so a busy machine delays it little. It is a file because
    systemd 252 garbles "$" and ";" in a transient unit at a daemon-reload.
    """
    name = shlex.quote(unit.name)
    switches = " ".join(f"/sys/fs/cgroup/{'*.slice/' * n}{name}/cgroup.kill" for n in (1, 2))
    return (
        f"[ $# = 0 ] || flock --shared 0 < {shlex.quote(str(unit.gate))}\n"
        f'for each in {switches}; do echo 1 > "$each"; done 2> /dev/null\n'
        "exit 0\n"
    )


def _stop_script(unit: _Unit) -> str:
    """Return a script that stops a oneshot unit, unless it is a toggle whose start is over."""
    name = shlex.quote(unit.name)
    return f"""if [ -e {shlex.quote(str(unit.toggle_file))} ]; then
            [ "$(systemctl show --property=SubState --value {name})" != exited ] || exit 0
        fi
        exec systemctl stop --no-block {name}
    """


class _Unit:
    """The files in `GATES` and the cgroup of one unit."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.fence_unit = f"nefia-fence-{name.replace('@', ':')}"
        self.gate = GATES / name
        self.kill_script = GATES / f"{name}.kill"
        self._closed_gate = GATES / f"{name}.closed"
        self.settings_file = GATES / f"{name}.env"
        self.toggle_file = GATES / f"{name}{TOGGLE_SUFFIX}"
        self.is_toggle = False
        self._stop_script = GATES / f"{name}.stop"
        self._lock: int | None = None
        self._cgroup: Path | None = None

    def _script(self) -> str:
        return _kill_script(self)

    def open_gate(self, environment: Mapping[str, str]) -> None:
        lines = (f'{name}="{_escaped(value)}"\n' for name, value in environment.items())
        self.open_with("".join(lines))

    def open_with(self, settings: str) -> None:
        GATES.mkdir(mode=0o700, exist_ok=True)
        self.settings_file.write_text(settings, encoding="utf-8")
        self.kill_script.write_text(self._script())
        # The file is locked before it gets its name, since a test of the gate briefly locks it
        # too.
        unnamed = GATES / f"{self.name}.new"
        self._lock = os.open(unnamed, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        os.write(self._lock, b"%d" % os.getpid())  # See `units_of`.
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        unnamed.replace(self.gate)

    def mark_as_toggle(self, is_toggle: bool) -> None:
        self.is_toggle = is_toggle
        if is_toggle:
            self.toggle_file.write_bytes(self.settings_file.read_bytes())
            self._stop_script.write_text(_stop_script(self))
        else:
            self.toggle_file.unlink(missing_ok=True)

    def unmark_if_it_has_processes(self) -> None:
        """Its ExecStop= is then what ends them gracefully, and must run before they are killed."""
        if self.is_toggle and self.is_present():
            self.mark_as_toggle(False)

    def require_no_processes(self) -> None:
        """systemd leaves some running with KillMode=process or none."""
        if self.is_present():
            raise OSError("systemd has left some of its processes running, which were killed")

    def close_gate(self) -> None:
        """Refuse new starts. The lock stays, so that the fence unit allows a graceful stop."""
        with suppress(FileNotFoundError):
            self.gate.replace(self._closed_gate)

    def has_guard(self) -> bool:
        """Return True if a living guard runs the unit, or is stopping it."""
        for path in (self.gate, self._closed_gate):
            with suppress(OSError):
                if is_locked(path):
                    return True
        return False

    def fence(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            fcntl.flock(lock, fcntl.LOCK_UN)  # A command that was just forked shares it.
            os.close(lock)
        if group := self._find_cgroup():
            cgroups.kill(group)

    def is_present(self) -> bool:
        group = self._find_cgroup()
        return group is not None and cgroups.is_populated(group)

    def processes(self) -> list[int]:
        group = self._find_cgroup()
        return cgroups.members(group) if group else []

    def remove_files(self) -> None:
        scripts = (self.kill_script, self._stop_script)
        for path in (self.gate, self._closed_gate, self.settings_file, *scripts):
            path.unlink(missing_ok=True)

    def _find_cgroup(self) -> Path | None:
        """Return the unit's cgroup, or None. Without cgroup v2 only systemd kills it."""
        if self._cgroup is None:
            with suppress(OSError):
                self._cgroup = _find_below(cgroups.directory_of(1).parent, self.name)
        return self._cgroup


class GatedSlice(_Unit):
    """A slice that holds the processes of another program, such as the containers of Docker.

    That program starts them in cgroups of their own, and may do so at any time: after a restart
    policy, or for a request that it got long ago. So whoever kills the slice first *closes* it. A
    slice that runs is closed by allowing it no further cgroup. One that is stopped cannot start,
    because its unit file asserts that the gate exists (`services.compose.gates`).
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.fence_unit += ".service"
        self.settings_file = GATES / f"{name}.yaml"
        """What the program needs in order to use the slice."""

    def _script(self) -> str:
        """Return a script that does what `fence` does. A dead guard leaves its gate in place."""
        gate = shlex.quote(str(self.gate))
        return f"""[ $# = 0 ] || flock --shared 0 < {gate}
            exec 2> /dev/null
            if cd /sys/fs/cgroup/{shlex.quote(self.name)}; then
                echo 0 > cgroup.max.descendants
                echo 1 > cgroup.kill
                rmdir ./*/
                echo 1 > cgroup.kill
            fi
            rm -f {gate}
            exit 0
        """

    def admit_cgroups(self) -> None:
        """Undo an earlier `close_gate`, in case systemd has not stopped the slice since."""
        group = self._find_cgroup()
        if group is None or not (group / "cgroup.kill").exists():
            raise OSError("it could not be fenced, for which it needs cgroup v2 and Linux 5.14")
        cgroups.limit_descendants(group, None)

    def close_gate(self) -> None:
        super().close_gate()
        if group := self._find_cgroup():
            cgroups.limit_descendants(group, 0)

    def fence(self) -> None:
        self.close_gate()
        super().fence()
        # systemd makes a cgroup first, and then moves a process into it, which the kill would miss.
        # After this, each cgroup is either gone, or had its process before the second kill.
        if group := self._find_cgroup():
            cgroups.remove_below(group)
            cgroups.kill(group)

    def has_processes(self) -> bool:
        return super().is_present()

    def is_present(self) -> bool:
        """A cgroup below it counts even while it is empty, since a process could still join it."""
        group = self._find_cgroup()
        return group is not None and (self.has_processes() or cgroups.has_descendants(group))


def _named(name: str) -> _Unit:
    return GatedSlice(name) if name.endswith(".slice") else _Unit(name)


def _find_below(slice_: Path, unit: str) -> Path | None:
    """Search the slices. systemd prefixes "_" to a name that could clash with a kernel file."""
    with suppress(FileNotFoundError):
        for name in os.listdir(slice_):
            if name in (unit, f"_{unit}"):
                return slice_ / name
            if name.endswith(".slice") and (found := _find_below(slice_ / name, unit)):
                return found
    return None


def _escaped(value: str) -> str:
    """Escape a value for double quotes in an EnvironmentFile=: systemd.exec(5)."""
    return re.sub(r'([\\"`$])', r"\\\1", value)
