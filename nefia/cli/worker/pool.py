"""Runs the workers of `nefia queue work`, each in a thread, and stops them in time.

A stop has three steps. At the signal, the workers stop claiming, and return the commands that go
on without them on a host. A second before the timeout, the
commands that still run are stopped, and their tasks returned. At the timeout the process exits,
even if no daemon has taken the last reports. Those tasks return when their leases expire.
"""

import logging
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from nefia.base.errors import NoDaemon
from nefia.cli.output import note
from nefia.cli.worker.attempts import Attempts
from nefia.cli.worker.task_command import LOOK_SECONDS
from nefia.client.admin_client import connect
from nefia.client.worker import Worker
from nefia.config.queue_worker import RETURN_SECONDS

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Pool:
    def __init__(self, workers: Sequence[Worker], command: Attempts, stop_timeout: float) -> None:
        self._workers = workers
        self._command = command
        self._stop_timeout = stop_timeout
        self._signals = 0
        self._errors: list[Exception] = []
        # The process must be able to exit while a worker waits for a daemon.
        self._threads = [
            threading.Thread(target=self._work, args=(worker,), daemon=True) for worker in workers
        ]

    def run(self, socket: Path) -> None:
        """Work until a signal comes, or all workers return. Raises a worker's permanent error."""
        _warn_unless_listening(socket)
        with self._handling_signals(), _showing_warnings():
            for thread in self._threads:
                thread.start()
            while self._is_working():
                time.sleep(LOOK_SECONDS)
                if self._signals or self._errors:
                    self._finish()
                    break
        if self._errors:
            raise self._errors[0]

    @property
    def was_signalled(self) -> bool:
        return self._signals > 0

    def _work(self, worker: Worker) -> None:
        try:
            worker.run()
        except Exception as error:
            self._errors.append(error)
            self._stop_claiming()

    def _is_working(self) -> bool:
        return any(thread.is_alive() for thread in self._threads)

    def _stop_claiming(self) -> None:
        for worker in self._workers:
            worker.stop()

    def _finish(self) -> None:
        self._command.begin_stop()
        last_chance = time.monotonic() + self._stop_timeout - RETURN_SECONDS
        while self._is_working() and self._signals < 2 and time.monotonic() < last_chance:
            time.sleep(LOOK_SECONDS)
        self._command.stop_all()
        deadline = time.monotonic() + RETURN_SECONDS
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0))
        if self._is_working():
            note(
                "No daemon has confirmed how the last tasks ended. They may run again when their "
                "leases have expired."
            )

    @contextmanager
    def _handling_signals(self) -> Iterator[None]:
        def handle(number: int, frame: object) -> None:
            self._signals += 1
            self._stop_claiming()

        with ExitStack() as stack:
            for number in STOP_SIGNALS:
                is_under_nohup = (
                    number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN
                )
                if not is_under_nohup:
                    stack.callback(signal.signal, number, signal.signal(number, handle))
            yield


def _warn_unless_listening(socket: Path) -> None:
    """A claim waits for a daemon in silence for almost a minute, which would hide a wrong path."""
    try:
        connect(str(socket)).close()
    except NoDaemon as error:
        note(f"Waiting for the daemon: {error.message}.")


class _Notes(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        note(self.format(record))


@contextmanager
def _showing_warnings() -> Iterator[None]:
    handler = _Notes()
    log = logging.getLogger("nefia.worker")
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
