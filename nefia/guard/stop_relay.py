"""Gives a worker its stop signal, and not the worker's jobs.

Signalling all processes would kill the jobs. Signalling the command alone misses a worker behind
`sh -c`, and leaves an idle child, such as an ssh master, running until the stop times out. So:

    The command gets the stop signal. Once the command has ended, each process that has lost its
    parent gets it too, once.

The guard is the subreaper, so such a process is one whose parent is the guard. For
`sh -c "cd shop && celery worker"`:

1. The shell gets the signal, and dies.
2. Celery's main process gets it. Its pool does not, and finishes the jobs.
3. Whatever Celery leaves behind gets it.

A loop that dies of the signal leaves its job behind, which then gets the signal too. No rule could
spare that job, since it has the place in the tree that Celery has above.
"""

from collections.abc import Callable, Collection
from signal import Signals

from nefia.base.procfs import Process


class StopRelay:
    """The stop of one worker. `scan` lists its living processes."""

    def __init__(
        self,
        guard: int,
        *,
        scan: Callable[[], list[Process]],
        send: Callable[[int, Signals], None],
    ) -> None:
        self._guard = guard
        self._scan = scan
        self._send = send
        self._signals: list[Signals] = []
        """The stop signal, and then any signal that has hurried the stop."""
        self._commands: set[int] = set()
        """The processes that the guard itself has started, until they have ended."""
        self._signalled: set[int] = set()
        """The guard's children that have got the stop signal. No other process can get the PID of
        a child until the guard has reaped it."""

    def begin(self, number: Signals, commands: Collection[int]) -> None:
        """Send the stop signal to the processes that the guard itself has started."""
        self._signals = [number]
        self._commands = set(commands)
        for pid in commands:
            self._signal(pid)

    def hurry(self, number: Signals) -> None:
        """Send a further signal to each process that has the stop signal, or gets it later."""
        self._signals.append(number)
        for pid in self._signalled:
            self._send(pid, number)

    def ended(self, pid: int) -> None:
        """Note that the guard has reaped a child."""
        self._commands.discard(pid)
        self._signalled.discard(pid)

    def pass_on(self) -> list[Process]:
        """Signal the processes that have lost their parent if it is their turn, and return them."""
        if self._commands:
            return []
        orphans = [each for each in self._scan() if each.parent == self._guard]
        unsignalled = [each for each in orphans if each.pid not in self._signalled]
        for each in unsignalled:
            self._signal(each.pid)
        return unsignalled

    def _signal(self, pid: int) -> None:
        self._signalled.add(pid)
        for number in self._signals:
            self._send(pid, number)
