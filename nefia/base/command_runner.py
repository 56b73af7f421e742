"""Runs an operator's command to its end, for health checks, validators, the Reactor and tasks.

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
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from io import FileIO

from nefia.base.accounts import Account, become
from nefia.base.linux import pidfd_open
from nefia.base.program_output import MAX_OUTPUT_BYTES
from nefia.base.protection import is_protected

PIPE_BYTES = 64 * 1024


class CommandRunner:
    """One run of a command, in a process group of its own that is killed when the command exits."""

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        account: Account | None = None,
        text: bytes = b"",
        max_output_bytes: int = MAX_OUTPUT_BYTES,
    ) -> None:
        """Without an `account`, the command runs as this process does. `text` is its input."""
        self.output = b""
        """The end of what the command has printed so far."""
        self.printed_bytes = 0
        self.has_exited = False
        """True from the command's exit on, even while `run` waits for the rest of the output."""
        self._max_output_bytes = max_output_bytes
        self._argv, self._environment, self._account, self._text = argv, environment, account, text
        self._lock = threading.Lock()
        self._pid: int | None = None
        """The PID of the running command. It is cleared before the command is reaped, so it is
        never another process's."""
        self._is_killed = False

    def run(
        self, output_seconds: float = 0.0, on_start: Callable[[int], None] = lambda pid: None
    ) -> int:
        """Return the exit code, which is negative for a signal. Raises the errors of `Popen`.

        A child that holds the output open gets `output_seconds` more after the command's exit.
        `on_start` gets the command's PID, which is also the ID of its process group.
        """
        with ExitStack() as pipes:
            (its_input, stdin), (stdout, its_output) = self._pipe(pipes), self._pipe(pipes)
            with its_input, its_output:
                process = self._start(its_input, its_output)
            with process:
                self._pid = process.pid
                try:
                    on_start(process.pid)
                    if self._is_killed:
                        self.kill()
                    self._communicate(process.pid, stdin, stdout.fileno(), output_seconds)
                finally:
                    self.kill()
                    with self._lock:
                        self._pid = None
        return process.returncode

    def _pipe(self, stack: ExitStack) -> tuple[FileIO, FileIO]:
        """Return both ends of a pipe that the command may open again, as /dev/stdout for one."""
        read, write = os.pipe()
        ends = stack.enter_context(FileIO(read)), stack.enter_context(FileIO(write, "w"))
        if self._account is not None and os.geteuid() == 0:
            os.fchown(read, self._account.uid, -1)
        return ends

    def _start(self, stdin: FileIO, output: FileIO) -> subprocess.Popen[bytes]:
        account, prepare = self._account, None
        if is_protected():
            prepare = partial(become, account)
            if os.geteuid() == 0:
                account = None  # Popen would switch to it too early for `become`.
        try:
            return subprocess.Popen(
                self._argv,
                stdin=stdin if self._text else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                env=self._environment,
                user=account.uid if account else None,
                group=account.gid if account else None,
                extra_groups=[] if account and os.geteuid() == 0 else None,
                preexec_fn=prepare,
            )
        except subprocess.SubprocessError:
            raise PermissionError("its user, group or priority cannot be set") from None

    def kill(self) -> None:
        """Kill the process group, or do so as soon as it exists. Any thread may call this."""
        self._is_killed = True
        self.send(signal.SIGKILL)

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process group, if it exists. Any thread may call this."""
        with self._lock:
            if self._pid is not None:
                # The group may be empty, or its remaining processes may belong to another user.
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self._pid, number)

    def _communicate(self, pid: int, stdin: FileIO, output: int, output_seconds: float) -> None:
        """Write the input and collect the output until the command exits."""
        exited = pidfd_open(pid)
        poll = select.poll()
        poll.register(output, select.POLLIN)
        poll.register(exited, select.POLLIN)
        if self._text:
            os.set_blocking(stdin.fileno(), False)
            poll.register(stdin, select.POLLOUT)
        try:
            while exited not in (ready := dict(poll.poll())):
                if ready.pop(output, None) and not self._read(output):
                    poll.unregister(output)
                if ready and not self._write(stdin):
                    poll.unregister(stdin)
                    stdin.close()
        finally:
            os.close(exited)
        self.has_exited = True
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
        self.printed_bytes += len(chunk)
        self.output = (self.output + chunk)[-self._max_output_bytes :]
        return bool(chunk)

    def _write(self, stdin: FileIO) -> bool:
        """Return whether input remains to be written."""
        try:
            self._text = self._text[stdin.write(self._text) or 0 :]
        except BrokenPipeError:  # Not every command reads its input.
            return False
        return bool(self._text)
