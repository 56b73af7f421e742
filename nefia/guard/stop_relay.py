"""Passes a worker's stop signal down its tree of processes, as their parents end.

Signalling all processes would kill the jobs. Signalling the command alone misses a worker behind
`sh -c`, and leaves an idle child, such as an ssh master, running until the stop times out. So when
all processes that have the signal have ended, it goes to the worker's processes that are now the
guard's children, once each. For `sh -c "cd shop && celery worker"`:

1. The shell gets the signal, and dies.
2. Celery's main process gets it. Its pool does not, and finishes the jobs.
3. Whatever Celery leaves behind gets it.

A wrapper may forward the signal and exit, as with `trap 'kill $p' TERM; wait`. Many workers abort
their job at a second signal. Such a shell exits with 128 plus the signal's number, and its children
then count as signalled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from signal import Signals

from nefia.base.procfs import Process

_SIGNAL_EXIT_BASE = 128


class StopRelay:
    """The stop of one worker. `scan` lists its living processes, and `send` signals one."""

    def __init__(
        self,
        guard: int,
        scan: Callable[[], list[Process]],
        send: Callable[[int, Signals], None],
    ) -> None:
        self._guard = guard
        self._scan = scan
        self._send = send
        self._signals: list[Signals] = []
        """The stop signal, and then any signal that has hurried the stop."""
        self._tree: list[Process] = []
        """The worker's processes just before the stop signal was last sent."""
        self._signalled: set[int] = set()
        """The guard's children that have the stop signal. No other process can get the PID of a
        child until the guard has reaped it."""
        self._awaited: set[int] = set()
        """The signalled processes that must end before the signal goes further."""

    def begin(self, number: Signals, commands: Iterable[int]) -> None:
        """Send the stop signal to the processes that the guard itself has started."""
        self._signals = [number]
        self._tree = self._scan()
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
        if code == _SIGNAL_EXIT_BASE + self._signals[0]:
            forwarded_to = self._handlers_below(pid)
            self._signalled |= forwarded_to
            self._awaited |= forwarded_to

    def pass_on(self) -> None:
        """Signal the next processes, if it is their turn. Call this after reaping."""
        if self._awaited:
            return
        detached = {each.pid for each in self._children_in(self._tree)}
        self._tree = self._scan()
        waiting = [
            each for each in self._children_in(self._tree) if each.pid not in self._signalled
        ]
        # A process that was detached all along comes last, since the jobs may still use it.
        for turn in (
            [each for each in waiting if each.pid not in detached],
            [each for each in waiting if each.pid in detached],
        ):
            if not self._awaited:
                self._signal_orphans(turn)

    def _signal_orphans(self, orphans: list[Process]) -> None:
        for each in orphans:
            self._signal(each.pid)
            # Python's resource tracker ignores the signal, and ends only after the pool has.
            if not each.ignores(self._signals[0]):
                self._awaited.add(each.pid)

    def _signal(self, pid: int) -> None:
        self._signalled.add(pid)
        for number in self._signals:
            self._send(pid, number)

    def _handlers_below(self, wrapper: int) -> set[int]:
        """Return the children of an ended wrapper to which it may have forwarded the signal.

        A child without a handler would have died of the signal, so it has yet to get it.
        """
        handlers = {
            (each.pid, each.started)
            for each in self._tree
            if each.parent == wrapper and each.handles(self._signals[0])
        }
        adopted = self._children_in(self._scan())
        return {each.pid for each in adopted if (each.pid, each.started) in handlers}

    def _children_in(self, tree: list[Process]) -> list[Process]:
        return [each for each in tree if each.parent == self._guard]
