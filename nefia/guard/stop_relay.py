"""Passes a worker's stop signal down its tree of processes, as their parents end.

Signalling all processes would kill the jobs. Signalling the command alone misses a worker behind
`sh -c`, and leaves an idle child, such as an ssh master, running until the stop times out. So when
all processes that have the signal have ended, it goes to the worker's processes that are now the
guard's children, once each. For `sh -c "cd shop && celery worker"`:

1. The shell gets the signal, and dies.
2. Celery's main process gets it. Its pool does not, and finishes the jobs.
3. Whatever Celery leaves behind gets it.

Three kinds of process can end while a job runs. Their children then count as signalled:

* A command that dies of the signal. It may be a loop whose job is its child, unless it is a shell
  whose code has no loop, or a Python program with its own handler. In `sh -c "cd shop && ./loop"`,
  the shell's child may be such a loop too, unless one of its descendants has a handler. That one
  is taken for the worker, unless the loop is already dying.
* A process that waits for a child, and ends before its youngest child has. Its own handler may have
  exited in the middle of a job. Or a shell's trap may have forwarded the signal to a loop, so a
  child of such a shell counts as waiting if it has no handler.
* A wrapper that forwards the signal, as with `trap 'kill $p' TERM; wait`. Many workers abort their
  job at a second signal.

A recent child counts as a job too, however its parent ends: one that was forked after its parent's
start-up, and has not yet run for as long as a job may.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from enum import IntEnum, auto
from signal import SIGINT, Signals

from nefia.base.procfs import Process
from nefia.base.shells import SHELLS, SIGNAL_EXIT_BASE

LAUNCHER_SECONDS = 2.0
"""A program that forwards the signal without waiting for the worker ends within this time."""
START_UP_SECONDS = 30.0
"""A child that is forked this soon after its parent may be a helper, like a pool's process."""


class _Turn(IntEnum):
    """The order in which the guard's children get the signal. Each turn waits for the last one."""

    MAY_BE_WORKER = auto()
    """It has a handler for the signal, or a process below it has."""
    NO_HANDLER = auto()
    """It would just die, like the `tee` in `worker | tee log`, which the worker still needs."""
    DETACHED = auto()
    """It was the guard's child at the previous scan already. The jobs may still use it."""


class StopRelay:
    """The stop of one worker.

    `scan` lists its living processes. `is_wrapper` tells whether a shell is known to have no loop,
    and `program`, `naps` and `waits_for_child` are as in `procfs`. `now` is the time since the
    boot, and no job takes more than `job_seconds`.
    """

    def __init__(
        self,
        guard: int,
        *,
        job_seconds: float,
        scan: Callable[[], list[Process]],
        program: Callable[[int], str],
        is_wrapper: Callable[[Process], bool],
        naps: Callable[[int], int | None],
        waits_for_child: Callable[[Process], bool],
        send: Callable[[int, Signals], None],
        now: Callable[[], float],
    ) -> None:
        self._guard = guard
        self._job_seconds = job_seconds
        self._scan = scan
        self._program = program
        self._is_wrapper = is_wrapper
        self._naps = naps
        self._waits_for_child = waits_for_child
        self._send = send
        self._now = now
        self._signals: list[Signals] = []
        """The stop signal, and then any signal that has hurried the stop."""
        self._tree: list[Process] = []
        """The worker's processes just before the stop signal was last sent."""
        self._looked_at = 0.0
        self._shells_with_trap: set[int] = set()
        """The shells in `_tree` that catch the stop signal."""
        self._naps_of_handlers: dict[int, int | None] = {}
        """The `naps` of the processes in `_tree` that handle the stop signal, by PID."""
        self._loops: set[int] = set()
        """The processes that would leave a job behind if they died of the stop signal."""
        self._wrappers: set[int] = set()
        """The shells that only start the worker or a loop. Their children are classified next."""
        self._possible_jobs: dict[int, set[int]] = {}
        """For a child's PID, the processes that count as jobs if that child outlives its parent.
        A recent child stands for itself, and a waiting process's youngest child for all of them."""
        self._signalled: set[int] = set()
        """The guard's children that have got the stop signal, or count as if they had. No
        other process can get the PID of a child until the guard has reaped it."""
        self._awaited: set[int] = set()
        """The signalled processes that must end before the signal goes further."""

    def begin(self, number: Signals, commands: Collection[int]) -> None:
        """Send the stop signal to the processes that the guard itself has started."""
        self._signals = [number]
        self._look_at(self._scan())
        self._classify(commands)
        for pid in commands:
            self._signal(pid)
            self._awaited.add(pid)

    def hurry(self, number: Signals) -> None:
        """Send a further signal to each process that has the stop signal, or gets it later."""
        self._signals.append(number)
        for pid in self._signalled:
            self._send(pid, number)

    def ended(self, pid: int, code: int) -> None:
        """Note that the guard has reaped a child. `code` is negative if a signal has killed it."""
        if pid not in self._signalled:
            return
        self._signalled.remove(pid)
        self._awaited.discard(pid)
        tree = self._scan()
        self._spare(self._spared_after(pid, code, tree))
        self._spare(self._abandoned_jobs(tree))

    def pass_on(self) -> list[Process]:
        """Signal the next processes if it is their turn, and return them. Call it after reaping."""
        if self._awaited:
            return []
        tree = self._scan()
        self._spare(self._abandoned_jobs(tree))  # Their parent may have ended only just now.
        if self._awaited:
            return []
        detached = {each.pid for each in self._children_in(self._tree)}
        wrapped = {each.pid for each in self._tree if each.parent in self._wrappers}
        self._look_at(tree)
        above_worker = {pid for pid in self._ancestors_of_handlers() if not self._may_be_dying(pid)}
        self._classify(wrapped, never_loops=above_worker)
        by_turn = self._waiting_by_turn(detached)
        signalled: list[Process] = []
        for turn in _Turn:
            signalled += by_turn[turn]
            for each in by_turn[turn]:
                self._signal(each.pid)
                # Python's resource tracker ignores the signal, and ends only after the pool has.
                if not each.ignores(self._stop_signal):
                    self._awaited.add(each.pid)
            if self._awaited:
                break
        return signalled

    @property
    def _stop_signal(self) -> Signals:
        return self._signals[0]

    def _look_at(self, tree: list[Process]) -> None:
        self._tree = tree
        self._looked_at = self._now()
        catching = (each.pid for each in self._tree if each.catches(self._stop_signal))
        self._shells_with_trap = {pid for pid in catching if self._program(pid) in SHELLS}
        handlers = (each.pid for each in self._tree if self._is_handler(each))
        self._naps_of_handlers = {pid: self._naps(pid) for pid in handlers}

    def _is_handler(self, process: Process) -> bool:
        if process.catches(self._stop_signal):
            return True
        # A shell blocks the signal while it forks, and not in order to wait for it.
        return process.handles(self._stop_signal) and self._program(process.pid) not in SHELLS

    def _classify(self, pids: Collection[int], never_loops: Collection[int] = ()) -> None:
        """Note the loops, wrappers and jobs before the signal, while they can still be read."""
        processes = [each for each in self._tree if each.pid in pids]
        self._loops = {each.pid for each in processes if self._may_be_loop(each)} - {*never_loops}
        shells = {each.pid for each in processes if self._program(each.pid) in SHELLS}
        self._wrappers = shells - self._loops
        self._possible_jobs = self._possible_jobs_below(pids, never_loops)

    def _possible_jobs_below(
        self, pids: Collection[int], never_loops: Collection[int]
    ) -> dict[int, set[int]]:
        """Return `_possible_jobs` for these processes and their descendants."""
        children_of: dict[int, list[Process]] = defaultdict(list)
        for each in sorted(self._tree, key=lambda it: (it.started, it.pid)):
            children_of[each.parent].append(each)
        found: dict[int, set[int]] = {}
        parents = [each for each in self._tree if each.pid in pids]
        while parents:
            parent = parents.pop()
            children = children_of.pop(parent.pid, [])
            parents += children
            if not children or (self._program(parent.pid) in SHELLS and self._is_wrapper(parent)):
                continue
            found |= {each.pid: {each.pid} for each in children if self._is_recent(each, parent)}
            if parent.pid not in never_loops and self._may_abandon_job(parent):
                youngest = children[-1]
                found[youngest.pid] = {each.pid for each in children}
        return found

    def _is_recent(self, child: Process, parent: Process) -> bool:
        is_late = child.start_seconds > parent.start_seconds + START_UP_SECONDS
        return is_late and self._now() < child.start_seconds + self._job_seconds

    def _may_abandon_job(self, process: Process) -> bool:
        if process.parent in self._shells_with_trap and not self._is_handler(process):
            return True  # It would die of a forwarded signal, like a loop.
        return self._waits_for_child(process)

    def _abandoned_jobs(self, tree: list[Process]) -> set[int]:
        """Return the guard's children that were left behind in the middle of a job."""
        adopted = {each.pid for each in self._children_in(tree)}
        groups = (jobs for pid, jobs in self._possible_jobs.items() if pid in adopted)
        return adopted & {pid for jobs in groups for pid in jobs}

    def _may_be_loop(self, command: Process) -> bool:
        program = self._program(command.pid)
        if program in SHELLS:
            return not self._is_wrapper(command)
        # Node.js, Go, Ruby and Java catch the signal in every program, only to die of it. A handler
        # in Python is the program's own, like that of `Worker.run`, which dies after its task.
        # But Python always catches SIGINT, so a handler for that proves nothing.
        has_own_handler = command.catches(self._stop_signal) and self._stop_signal != SIGINT
        return not (program.startswith("python") and has_own_handler)

    def _spared_after(self, pid: int, code: int, tree: list[Process]) -> set[int]:
        """Return the children of a signalled process that must get no signal after its end."""
        reported_signal = SIGNAL_EXIT_BASE + self._stop_signal
        if pid in self._loops and code in (-self._stop_signal, reported_signal):
            detached = {each.pid for each in self._children_in(self._tree)}
            return {each.pid for each in self._children_in(tree)} - detached
        is_at_once = self._now() < self._looked_at + LAUNCHER_SECONDS
        may_be_launcher = is_at_once and pid in self._naps_of_handlers
        if may_be_launcher or pid in self._shells_with_trap or code == reported_signal:
            # It may have forwarded the signal, which would have woken the child.
            handlers = self._handlers_left_by(pid, tree)
            return {each for each in handlers if not self._has_slept(each)}
        return set()

    def _has_slept(self, handler: int) -> bool:
        """Return whether a process has been asleep ever since the stop signal was last sent."""
        before = self._naps_of_handlers[handler]
        return before is not None and before == self._naps(handler)

    def _spare(self, pids: set[int]) -> None:
        """Wait for these children of the guard as if they had the stop signal."""
        self._signalled |= pids
        self._awaited |= pids

    def _signal(self, pid: int) -> None:
        self._signalled.add(pid)
        for number in self._signals:
            self._send(pid, number)

    def _waiting_by_turn(self, detached: set[int]) -> dict[_Turn, list[Process]]:
        """Return the guard's children that have yet to get the signal."""
        may_be_workers = self._naps_of_handlers.keys() | self._ancestors_of_handlers()
        by_turn: dict[_Turn, list[Process]] = defaultdict(list)
        for each in self._children_in(self._tree):
            if each.pid in self._signalled:
                continue
            if each.pid in detached:
                by_turn[_Turn.DETACHED].append(each)
            elif each.pid in may_be_workers:
                by_turn[_Turn.MAY_BE_WORKER].append(each)
            else:
                by_turn[_Turn.NO_HANDLER].append(each)
        return by_turn

    def _ancestors_of_handlers(self) -> set[int]:
        parents = {each.pid: each.parent for each in self._tree}
        found: set[int] = set()
        for handler in self._naps_of_handlers:
            pid = parents[handler]
            while pid in parents and pid not in found:
                found.add(pid)
                pid = parents[pid]
        return found

    def _may_be_dying(self, pid: int) -> bool:
        """Return whether a process has no handler and is awake, as after a forwarded signal."""
        return pid not in self._naps_of_handlers and self._naps(pid) is None

    def _handlers_left_by(self, wrapper: int, tree: list[Process]) -> set[int]:
        """Return the children of an ended wrapper to which it may have forwarded the signal.

        A child without a handler would have died of the signal, so it has yet to get it.
        """
        handlers = {
            (each.pid, each.started)
            for each in self._tree
            if each.parent == wrapper and each.pid in self._naps_of_handlers
        }
        adopted = self._children_in(tree)
        return {each.pid for each in adopted if (each.pid, each.started) in handlers}

    def _children_in(self, tree: list[Process]) -> list[Process]:
        return [each for each in tree if each.parent == self._guard]
