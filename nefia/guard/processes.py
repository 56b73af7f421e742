"""Starts the commands of services, finds their descendants however they detach, and kills them.

A *run* is the number of one start of a service. Each service runs in its own cgroup (`cgroups`).
/proc is searched for the processes that are in none of these: all of them if the guard has no
cgroups, and otherwise those that have moved out, as `su` does through pam_systemd.

The guard is a child subreaper. An orphan becomes its child, so every process that a service starts
stays below the guard. In /proc, a process is attributed to a service by its parent, by its session,
or by an earlier scan. An orphan that no scan has seen is attributed by a variable in its
environment.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import NoReturn

from attrs import define, field

from nefia.base import procfs
from nefia.base.accounts import become
from nefia.base.mask import Mask
from nefia.base.procfs import Process
from nefia.base.program_output import MAX_OUTPUT_BYTES
from nefia.base.search_path import SearchPath
from nefia.config.schema.service_base import SET_BY_NEFIA
from nefia.config.schema.top_level import MAX_SERVICES
from nefia.guard import OWN_SOCKET, OWN_WORKER_SOCKET, SOCKET, STATE_DIR, STOP_TIMEOUT, sandbox
from nefia.guard.commands import environment_for
from nefia.guard.console import attach
from nefia.guard.ipc import LOCK_NAME
from nefia.guard.stop_relay import StopRelay
from nefia.linux import cgroups
from nefia.linux.cgroups import ServiceGroups
from nefia.linux.syscalls import GroupDeathSignal, boottime, die_with
lazy from nefia.guard.effects import Spawn  # The daemon imports this module, and needs no effects.

OWN_VARIABLES = SET_BY_NEFIA | {STOP_TIMEOUT, STATE_DIR, SOCKET, OWN_SOCKET, OWN_WORKER_SOCKET}
"""The variables that nefia gives to services. They hold no secrets."""
MARK = "NEFIA_SERVICE_RUN"
"""Every command has this variable, with the value `<guard_mark>/<run>`."""
MAX_KILL_PASSES = 8
"""Processes that fork faster than they are killed are found again by the next census."""
MAX_READ_BYTES = 64 * 1024
MAX_SESSIONS = 1024
"""With more sessions than this, a scan drops those that have no process."""
BACKGROUND_SECONDS = 1.0
"""A command that exits this soon after it has started a process has gone to the background. An
older process is a mere leftover, such as an ssh master."""
CLOSED = -1
"""Replaces a closed descriptor, whose number will soon be reused."""
EXIT_TOO_LATE = 75
EXIT_NOT_RUN = 127

_RESET_SIGNALS = (
    signal.SIGPIPE,
    signal.SIGINT,
    signal.SIGQUIT,  # A shell ignores it in the jobs that it starts in the background.
    signal.SIGHUP,
    signal.SIGTERM,
    signal.SIGCHLD,
)


@define(eq=False)
class Child:
    """A command that the guard has started."""

    pid: int
    spawn: Spawn
    output: int
    """The pipe from its stdout and stderr, or `CLOSED`."""
    execed: int
    """A pipe that its exec closes, or `CLOSED`."""
    tail: bytearray = field(factory=bytearray)
    """The end of its output."""

    @cached_property
    def mask(self) -> Mask:
        """Masks the service's `env` in the output."""
        variables = (*self.spawn.environment.items(), *self.spawn.secrets)
        return _mask_of(tuple(each for each in variables if each[0] not in OWN_VARIABLES))

    def read_output(self) -> bytes | None:
        """Return the available output: None if there is none yet, and empty at the end."""
        data = _read(self.output, MAX_READ_BYTES)
        self.tail += data or b""
        del self.tail[:-MAX_OUTPUT_BYTES]
        return data

    def has_executed(self) -> bool | None:
        """Return True if the exec has succeeded, False if it has failed, and None before either."""
        data = _read(self.execed, 1)
        return None if data is None else not data


@lru_cache(MAX_SERVICES)
def _mask_of(variables: tuple[tuple[str, str], ...]) -> Mask:
    """A service's tail keeps the mask of each line, so the runs of a crash loop share one."""
    return Mask(variables)


class Children:
    """The guard's descendants. `mark` is from `guard_mark`; `groups` is None without cgroups.

    Another process can kill them, if it gives the guard's PID as `parent`.
    """

    def __init__(
        self, mark: str, groups: ServiceGroups | None = None, *, parent: int | None = None
    ) -> None:
        self._mark = mark
        self._groups = groups
        self._pid = parent or os.getpid()
        self.by_pid: dict[int, Child] = {}
        self._known: dict[tuple[int, int], int] = {}
        """The run of each process in the last scan, by PID and start time."""
        self._sessions: dict[int, int] = {}
        """The run of each started command, by its session ID, which is its PID."""
        self._death_signals: dict[int, GroupDeathSignal] = {}
        """By process group. `begin` drops those whose group is empty."""
        self._targets: dict[Process, int | None] | None = None
        """The cached scan for `send` and `kill`: each process with its run."""
        self._relays: dict[int, StopRelay] = {}
        """The stops of workers, by run. Each lasts until its run is killed, as every run is."""

    def begin(self, spawn: Spawn) -> Child:
        """Fork and execute a command, unless `not_after` has passed. Raises OSError."""
        for group in self._death_signals.keys() - self.by_pid.keys():
            if _is_empty(group):
                self._death_signals.pop(group).close()
        cgroup = self._groups.make(spawn.run, spawn.service) if self._groups else None
        output_read, output_write = os.pipe()
        exec_read, exec_write = os.pipe()
        death_signal = GroupDeathSignal()
        environment = {
            # Commands without an account, such as a tunnel's script, inherit everything.
            **(environment_for(spawn.account) if spawn.account else os.environ),
            **spawn.environment,
            MARK: f"{self._mark}/{spawn.run}",
        }
        # Until the child has reset its handlers, they would report its signals as the guard's.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _RESET_SIGNALS)
        try:
            pid = os.fork()
            if pid == 0:
                _execute(
                    spawn,
                    environment,
                    self._pid,
                    death_signal,
                    cgroup=cgroup,
                    output=output_write,
                    execed=exec_write,
                )
        except OSError:
            death_signal.close()
            os.close(output_read)
            os.close(exec_read)
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            os.close(output_write)
            os.close(exec_write)
        os.set_blocking(output_read, False)
        os.set_blocking(exec_read, False)
        child = Child(pid, spawn, output_read, exec_read)
        self.invalidate_scan()
        self.by_pid[pid] = child
        self._death_signals[pid] = death_signal
        self._sessions[pid] = spawn.run
        if len(self._sessions) > MAX_SESSIONS:
            self._attributed()
        return child

    def reap(self) -> Iterator[tuple[Child | None, int]]:
        """Yield each child that has ended, with its code from `os.waitstatus_to_exitcode`.

        An adopted orphan is yielded as None.
        """
        for pid, code in _ended_children():
            self.invalidate_scan()
            for relay in self._relays.values():
                relay.ended(pid)
            yield self.by_pid.pop(pid, None), code

    def pass_on_stop_signals(self) -> list[Process]:
        """Signal the processes that stopping workers have left behind, and return them."""
        if self._relays:
            self.invalidate_scan()
        return [process for relay in self._relays.values() for process in relay.pass_on()]

    def invalidate_scan(self) -> None:
        """Drop the cached scan. Call this before each burst of signals.

        The signals of a burst share one scan, since a scan for each service would exceed the stop
        budget.
        """
        self._targets = None

    def send(self, number: signal.Signals, run: int) -> None:
        """Send a signal once to each process of a run.

        Both lists have parents before their children. So a job's keeper has the signal by the time
        that the job ends of it (`CommandRunner.was_signalled`).
        """
        outside = [process.pid for process in self._of_run(run)]
        inside = self._groups.members(run) if self._groups else []
        for pid in dict.fromkeys([*outside, *inside]):
            _signal(pid, number)

    def send_to_worker(self, number: signal.Signals, run: int) -> None:
        """Send a signal to a worker, but not to its jobs (`stop_relay`).

        The first signal of a run is its stop signal. A later one hurries that stop.
        """
        if run in self._relays:
            self._relays[run].hurry(number)
            return
        commands = [pid for pid, child in self.by_pid.items() if child.spawn.run == run]
        relay = StopRelay(self._pid, scan=partial(self._all_of_run, run), send=_signal)
        relay.begin(number, commands)
        self._relays[run] = relay

    def kill(self, run: int) -> None:
        self._relays.pop(run, None)
        # /proc comes first here and below: a new command moves from there into its cgroup.
        for pid in _with_groups(self._of_run(run)):
            _signal(pid, signal.SIGKILL)
        if self._groups:
            self._groups.kill(run)

    def kill_all(self, spared: Collection[int] = ()) -> None:
        """Kill all descendants except those of the `spared` runs."""
        started = [pid for pid, child in self.by_pid.items() if child.spawn.run not in spared]
        killed = {*started, *(-pid for pid in started)}
        for pid in killed:
            _signal(pid, signal.SIGKILL)
        if self._groups:
            self._groups.kill_all(spared)
        for _ in range(MAX_KILL_PASSES):
            new = _with_groups(self._all_but(spared)) - killed
            if not new:
                break
            for pid in new:
                _signal(pid, signal.SIGKILL)
            killed |= new
        self._targets = None if spared else {}

    def _all_but(self, spared: Collection[int]) -> list[Process]:
        if not spared:  # Attributing processes to runs is needless then, and might take long.
            return list(self._descendants())
        return [process for process, run in self._attributed().items() if run not in spared]

    def has_new_process(self, run: int) -> bool:
        """Return whether a run has a process that is younger than `BACKGROUND_SECONDS`."""
        since = (boottime() - BACKGROUND_SECONDS) * os.sysconf("SC_CLK_TCK")
        return any(process.started > since for process in self._all_of_run(run))

    def census(self) -> tuple[frozenset[int], bool]:
        """Return the runs that have a process, and whether any process belongs to no run."""
        runs = set(self._attributed().values())
        if self._groups:
            runs |= self._groups.populated(keep={each.spawn.run for each in self.by_pid.values()})
        # A scan misses a process that is forked meanwhile. Only waitid can say that none is left.
        has_unattributed = None in runs if runs else procfs.has_children()
        return frozenset(run for run in runs if run is not None), has_unattributed

    def _of_run(self, run: int) -> list[Process]:
        if self._targets is None:
            self._targets = self._attributed()
        return [process for process, of in self._targets.items() if of == run]

    def _all_of_run(self, run: int) -> list[Process]:
        """Return a run's living processes, both outside its cgroup and in it."""
        found = {process.pid: process for process in self._of_run(run)}
        if self._groups:
            found |= {process.pid: process for process in procfs.living(self._groups.members(run))}
        return list(found.values())

    def _descendants(self) -> Iterator[Process]:
        """Yield the descendants outside the services' cgroups, parents before their children."""
        return procfs.descendants(self._pid, self._groups.holds if self._groups else None)

    def _attributed(self) -> dict[Process, int | None]:
        """Return the run of each living descendant outside the services' cgroups."""
        found: dict[Process, int | None] = {}
        runs: dict[int, int | None] = {}
        for process in self._descendants():
            run = runs.get(process.parent)
            if run is None:
                run = self._run_of(process)
            runs[process.pid] = run
            if not process.has_ended:
                found[process] = run
        self._known = {
            (process.pid, process.started): run for process, run in found.items() if run is not None
        }
        sessions = {process.session for process in found} | self.by_pid.keys()
        self._sessions = {each: run for each, run in self._sessions.items() if each in sessions}
        return found

    def _run_of(self, process: Process) -> int | None:
        child = self.by_pid.get(process.pid)
        if child is not None:
            return child.spawn.run
        known = self._known.get((process.pid, process.started), self._sessions.get(process.session))
        return self._run_in_environment(process) if known is None else known

    def _run_in_environment(self, process: Process) -> int | None:
        # Reading the environment takes the process's memory lock, which a hung process may hold.
        guard, _, run = ("" if process.hangs else mark_of(process.pid)).rpartition("/")
        return int(run) if guard == self._mark and run.isdecimal() else None


def guard_mark(state_dir: Path) -> str:
    """Return an ID of the state directory, whatever its path. It tells guards apart."""
    status = state_dir.stat()
    return f"{status.st_dev:x}:{status.st_ino:x}"


def recorded_cgroup(state_dir: Path) -> Path | None:
    """Return the cgroup of the last guard's services, or None if it had none. Raises OSError.

    A guard writes it into the lock file, because the next guard may run in another cgroup.
    """
    group = Path(os.fsdecode((state_dir / LOCK_NAME).read_bytes()))
    return group if group.name == cgroups.name_for(guard_mark(state_dir)) else None


def marked(mark: str, *, skips_hung: bool = False) -> list[int]:
    """Return the processes that a guard with this mark has left, wherever they are.

    Reading the environment of a process that hangs in the kernel may block for ever.
    """
    pids = (p.pid for p in procfs.all_processes() if not (p.has_ended or (skips_hung and p.hangs)))
    own = os.getpid()
    return [pid for pid in pids if pid != own and mark_of(pid).rpartition("/")[0] == mark]


def kill_leftovers(mark: str, group: Path | None) -> bool:
    """Kill the processes that a dead guard has left; returns whether there were any.

    `group`: see `recorded_cgroup`. Raises OSError.
    """
    if group is not None and cgroups.is_populated(group):
        cgroups.kill(group)
        return True
    left = marked(mark, skips_hung=group is not None)
    for pid in left:
        _signal(pid, signal.SIGKILL)
    return bool(left)


def mark_of(pid: int) -> str:
    return procfs.variable(pid, MARK)


def _ended_children() -> Iterator[tuple[int, int]]:
    """Reap the children that have ended, and yield the PID and the exit code of each."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        yield pid, os.waitstatus_to_exitcode(status)


def _read(fd: int, count: int) -> bytes | None:
    try:
        return os.read(fd, count)
    except BlockingIOError:
        return None


def _with_groups(processes: Collection[Process]) -> set[int]:
    """Return the PIDs and process groups of these processes, as kill(2) takes them.

    Killing a group also kills a process that is just being forked. The guard's own group, which a
    child has until `setsid`, is left out.
    """
    # To kill(2), 0 means the guard's own group, and -1 every process of the machine.
    groups = {process.group for process in processes if process.group > 1} - {os.getpgrp()}
    return {process.pid for process in processes} | {-group for group in groups}


def _is_empty(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _execute(
    spawn: Spawn,
    environment: Mapping[str, str],
    parent: int,
    death_signal: GroupDeathSignal,
    *,
    cgroup: Path | None,
    output: int,
    execed: int,
) -> NoReturn:
    """Prepare the forked child and execute the command. A failure is written to its output."""
    try:
        os.setsid()
        death_signal.arm(os.getpid())
        if cgroup is not None:
            with suppress(OSError):  # Then it is found in /proc.
                cgroups.join(cgroup)
        if spawn.account is not None:
            os.fchown(output, spawn.account.uid, -1)  # It may want to open /dev/stdout.
        os.dup2(os.open(os.devnull, os.O_RDWR), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        if spawn.streams:
            attach(spawn.streams, spawn.account.uid if spawn.account else os.geteuid())
        become(spawn.account)
        die_with(parent)  # A change of user would reset this.
        for number in _RESET_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        sandbox.require_writable(spawn.declared)
        if spawn.is_confined:
            sandbox.confine(spawn.declared)
        environment = sandbox.mail_variables() | dict(environment)
        if spawn.directory:
            _enter(spawn.directory)
        programs = _find(spawn.argv[0], environment)
        if boottime() >= spawn.not_after:
            os.write(execed, b"!")
            os.write(2, b"the lease has ended")
            os._exit(EXIT_TOO_LATE)
        for program in programs[:-1]:  # Like execvp(3), skip a script whose interpreter is gone.
            with suppress(OSError):
                os.execve(program, spawn.argv, environment)
        os.execve(programs[-1], spawn.argv, environment)
    except (OSError, ValueError) as error:
        os.write(execed, b"!")
        os.write(2, f"cannot run {spawn.argv[0]}: {error}\n".encode(errors="replace"))
    finally:
        os._exit(EXIT_NOT_RUN)


def _enter(directory: str) -> None:
    """Change the working directory, as the service's user. Raises OSError."""
    try:
        os.chdir(directory)
    except OSError as error:
        raise OSError(f"its directory {directory} cannot be entered: {error.strerror}") from None


def _find(word: str, environment: Mapping[str, str]) -> list[str]:
    """Return the files to try. For a path, the exec has the better error. Raises OSError."""
    if "/" in word:
        return [word]
    if found := list(SearchPath.of(environment).find_all(word)):
        return found
    raise FileNotFoundError(f"{word}: not found in the PATH, or not executable")
