"""Runs an operator's command to its end, for health checks and for the Reactor.

The runner blocks, so each caller gives it a thread. Only the guard starts commands in another way,
because it must never block and has no threads (`guard.linux.processes`).
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, Any

from nefia.base.linux import pidfd_open
from nefia.guard.commands import MAX_OUTPUT_BYTES

PIPE_BYTES = 64 * 1024


class CommandRunner:
    """One run of a command, in a process group of its own that is killed when the command exits."""

    def __init__(self, argv: Sequence[str], text: bytes = b"", **popen_options: Any) -> None:
        """`text` is the command's input."""
        self.output = b""
        """The end of what the command has printed so far."""
        self._argv, self._text, self._options = argv, text, popen_options
        self._lock = threading.Lock()
        self._pid: int | None = None
        """The PID of the running command. It is cleared before the command is reaped, so it is
        never another process's."""
        self._is_killed = False

    def run(self, output_seconds: float = 0.0) -> int:
        """Return the exit code, which is negative for a signal. Raises the errors of `Popen`.

        A child that holds the output open gets `output_seconds` more after the command's exit.
        """
        with subprocess.Popen(
            self._argv,
            bufsize=0,
            stdin=subprocess.PIPE if self._text else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            **self._options,
        ) as process:
            self._pid = process.pid
            try:
                if self._is_killed:
                    self.kill()
                self._communicate(process, output_seconds)
            finally:
                self.kill()
                with self._lock:
                    self._pid = None
        return process.returncode

    def kill(self) -> None:
        """Kill the process group, or do so as soon as it exists. Any thread may call this."""
        with self._lock:
            self._is_killed = True
            if self._pid is not None:
                # The group may be empty, or its remaining processes may belong to another user.
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self._pid, signal.SIGKILL)

    def _communicate(self, process: subprocess.Popen[bytes], output_seconds: float) -> None:
        """Write the input and collect the output until the command exits."""
        assert process.stdout is not None
        output, exited = process.stdout.fileno(), pidfd_open(process.pid)
        poll = select.poll()
        poll.register(output, select.POLLIN)
        poll.register(exited, select.POLLIN)
        if process.stdin is not None:
            os.set_blocking(process.stdin.fileno(), False)
            poll.register(process.stdin, select.POLLOUT)
        try:
            while exited not in (ready := dict(poll.poll())):
                if ready.pop(output, None) and not self._read(output):
                    poll.unregister(output)
                if ready and process.stdin is not None and not self._write(process.stdin):
                    poll.unregister(process.stdin)
                    process.stdin.close()
        finally:
            os.close(exited)
        self._read_rest(output, time.monotonic() + output_seconds)

    def _read_rest(self, output: int, deadline: float) -> None:
        poll = select.poll()
        poll.register(output, select.POLLIN)
        while poll.poll(max(deadline - time.monotonic(), 0) * 1000) and self._read(output):
            if time.monotonic() >= deadline:
                return

    def _read(self, output: int) -> bool:
        """Return whether more output may follow."""
        chunk = os.read(output, PIPE_BYTES)
        self.output = (self.output + chunk)[-MAX_OUTPUT_BYTES:]
        return bool(chunk)

    def _write(self, stdin: IO[bytes]) -> bool:
        """Return whether input remains to be written."""
        try:
            self._text = self._text[stdin.write(self._text) or 0 :]
        except BrokenPipeError:  # Not every command reads its input.
            return False
        return bool(self._text)
