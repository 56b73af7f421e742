"""Writes the daemon's log in a thread, since a terminal, the journal or a file can block a writer.

Lines are dropped if too many wait, or if they cannot be written, so that a full disk under the log
does not end the daemon. `sys.stderr` is not used, because its buffer would keep such a line and
fail again at the exit.
"""

import atexit
import os
import threading
from collections import deque
from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any

MAX_WAITING_BYTES = 1024 * 1024
HANDOVER_SECONDS = 0.005
"""How long the caller waits for an error to be written, because the process may be killed next.
Waiting for every line would prolong a failover."""
EXIT_SECONDS = 1.0
"""How long the process's exit waits for the remaining lines."""
_STDERR = 2


class LogWriter:
    """A text file for structlog. Any thread may write to it."""

    def __init__(self, fd: int = _STDERR) -> None:
        self._fd = fd
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()
        """The lines that are not written yet, including the one that the thread has begun."""
        self._waiting_bytes = 0
        self._lost = 0
        """The number of lines that were dropped since the last accepted one."""
        self._is_error = False
        """True if the line that comes next is an error."""
        self._thread: threading.Thread | None = None
        atexit.register(self.drain, EXIT_SECONDS)

    def note_event(
        self, _logger: object, method: str, event: MutableMapping[str, Any]
    ) -> MutableMapping[str, Any]:
        """Note the event's level, and add how many lines were dropped before it."""
        self._is_error = method in ("error", "critical")
        return {**event, "lines_lost_before": self._lost} if self._lost else event

    def write(self, text: str) -> None:
        line = text.encode(errors="backslashreplace")
        with self._changed:
            if self._waiting_bytes >= MAX_WAITING_BYTES:
                self._lost += 1
                return
            self._lost = 0
            self._lines.append(line)
            self._waiting_bytes += len(line)
            self._start_thread()
            if len(self._lines) == 1:  # The thread was idle.
                self._changed.notify_all()
                self.drain(HANDOVER_SECONDS if self._is_error else 0)

    def flush(self) -> None:
        pass

    def drain(self, seconds: float) -> None:
        """Wait at most `seconds` until all lines are written."""
        with self._changed:
            self._changed.wait_for(lambda: not self._lines, seconds)

    def _start_thread(self) -> None:
        """Start it for the first line, and again if an embedding program has forked since."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._work, name="log", daemon=True)
            with suppress(RuntimeError):  # The process is at its limit. The next line tries again.
                self._thread.start()

    def _work(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                rest = self._lines[0]
            with suppress(OSError):
                while rest:
                    rest = rest[os.write(self._fd, rest) :]
            with self._changed:
                self._waiting_bytes -= len(self._lines.popleft())
                self._changed.notify_all()
