"""Runs an operator's command to its end, for health checks, validators, the Reactor and tasks.

The command runs below a *keeper*, a small process that adopts its orphans and reports its exit
code. The runner blocks, so each caller gives it a thread. Only the guard starts commands in another
way, because it must never block (`guard.processes`).

What becomes of the processes that a command has started depends on how it ends:

* If it is stopped, or has failed and will be repeated, all are killed, and `run` waits until they
  are gone. Otherwise they would work beside the next attempt. `keeper` explains how they are found.
* In any other case only its process group is killed, or else waited for. A process that has left
  the group, such as `ssh-agent`, is meant to stay.
"""

import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from io import FileIO

from nefia.base import keeper, procfs
from nefia.base.accounts import Account, become
from nefia.base.linux import pidfd_open
from nefia.base.procfs import Process
from nefia.base.program_output import MAX_OUTPUT_BYTES
from nefia.base.resident_keepers import ResidentKeepers

PIPE_BYTES = 64 * 1024
SETTLE_SECONDS = 0.1
"""How long after a command's exit a process that it has just started gets to leave its group."""
GROUP_SECONDS = 0.02
"""The pause between two looks at a process group that has outlived its command."""
CLOSING_SECONDS = 0.002
"""A keeper without descendants says so within this time, which spares the search for them."""
_NO_STOP_SIGNALS = {signal.SIGCHLD, signal.SIGCONT}


class CommandRunner:
    """One run of a command, with all processes that it starts."""

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        account: Account | None = None,
        text: bytes = b"",
        max_output_bytes: int = MAX_OUTPUT_BYTES,
        on_output: Callable[[bytes], None] | None = None,
        directory: str | None = None,
        awaits_group: bool = False,
        keepers: ResidentKeepers | None = None,
    ) -> None:
        """Without an `account`, the command runs as this process does. `text` is its input.

        With `awaits_group`, a command that is not to be repeated counts as running until its
        process group and its session are empty.

        With `keepers` the command starts sooner, but cannot have an `account` or a `directory`.
        """
        assert keepers is None or (account is None and directory is None)
        self._keepers = keepers
        self.output = b""
        """The end of what the command has printed so far."""
        self.printed_bytes = 0
        self.has_exited = False
        """True from the command's exit on, even while `run` waits for its other processes."""
        self.was_signalled = False
        """Somebody else has signalled all its processes, as when the whole service is stopped.

        Its exit code then says nothing, since a handler may exit with 0. The keeper blocks all
        signals, so it still has that one.
        """
        self.killed: list[Process] = []
        """The processes that have outlived a command which ended by itself, and were killed."""
        self.remaining: list[Process] = []
        """The processes that have outlived such a command, and were left running."""
        self._max_output_bytes = max_output_bytes
        self._argv = argv
        self._environment = environment
        self._account = account
        self._directory = directory
        self._text = text
        self._awaits_group = awaits_group
        self._on_output = on_output
        self._lock = threading.Lock()
        self._keeper: int | None = None
        """The keeper's PID. It is cleared before the keeper is reaped, or gets another command."""
        self._pid = 0
        """The command's PID, which is also the ID of its process group."""
        self._is_terminated = False
        self._is_killed = False

    def run(
        self,
        output_seconds: float = 0.0,
        on_start: Callable[[int], None] = lambda pid: None,
        is_repeated: Callable[[int], bool] = lambda code: False,
    ) -> int:
        """Return the exit code, which is negative for a signal. Raises the errors of `Popen`.

        A child that holds the output open gets `output_seconds` more after the command's exit.
        `on_start` gets the command's PID. `is_repeated` says whether another attempt may follow
        that exit code.
        """
        with ExitStack() as stack:
            its_input, stdin = self._pipe(stack)
            stdout, its_output = self._pipe(stack)
            reports, its_reports = _pipe(stack)
            with its_input, its_output, its_reports:
                if self._keepers is None:
                    keeper_pid = self._start(stack, its_input, its_output, its_reports)
                else:
                    its_ends = its_input, its_output, its_reports
                    keeper_pid = self._start_resident(stack, self._keepers, its_ends, reports)
            stack.callback(self._forget_keeper)
            try:
                self._pid = _read_pid(reports)
                self._keeper = keeper_pid
                end = os.dup(reports.fileno()) if self._keepers else pidfd_open(keeper_pid)
                ended = stack.enter_context(closing(_Ending(end)))
                on_start(self._pid)
                if self._is_killed:
                    self.kill()
                elif self._is_terminated:
                    self.terminate()
                code = self._communicate(reports, stdin, stdout)
                if self._awaits_group and not is_repeated(code):
                    stdin.close()
                    if not ended.wait(CLOSING_SECONDS):
                        self._await_group(stdout)
                with self._lock:
                    self.has_exited = True
                self.was_signalled = bool(procfs.pending_signals(keeper_pid) - _NO_STOP_SIGNALS)
                self._read_rest(stdout, time.monotonic() + output_seconds)
                if self._is_terminated or self._is_killed:
                    self._await_all(ended, stdout)
                elif not ended.wait(min(output_seconds, SETTLE_SECONDS)):
                    self._handle_leftovers(ended, stdout, kills_all=is_repeated(code))
            except BaseException:
                self.kill()
                raise
        return code

    def terminate(self) -> bool:
        """Send SIGTERM to all its processes, or do so once it runs. Any thread may call this.

        `run` then waits for all of them, so `kill` has to follow if they take too long. Returns
        False, and does nothing, if the command has already exited.
        """
        with self._lock:
            if self.has_exited:
                return False
            self._is_terminated = True
        self._send(signal.SIGTERM)
        return True

    def kill(self) -> None:
        """Kill all its processes, or do so as soon as it runs. Any thread may call this."""
        self._is_killed = True
        self._send(signal.SIGKILL)

    def processes(self) -> list[Process]:
        """Return its processes that still run. Any thread may call this."""
        with self._lock:
            found = procfs.descendants(self._keeper) if self._keeper else ()
            return [each for each in found if not each.has_ended]

    def _send(self, number: signal.Signals) -> None:
        with self._lock:
            if self._keeper is not None:
                groups = keeper.groups_below(self._keeper)
                if not self.has_exited:
                    groups.add(self._pid)  # /proc may hide the processes of another user.
                keeper.signal_groups(groups, number)

    # The start.

    def _pipe(self, stack: ExitStack) -> tuple[FileIO, FileIO]:
        """Return both ends of a pipe that the command may open again, as /dev/stdout for one."""
        ends = _pipe(stack)
        if self._account is not None and os.geteuid() == 0:
            os.fchown(ends[0].fileno(), self._account.uid, -1)
        return ends

    def _start(self, stack: ExitStack, stdin: FileIO, output: FileIO, reports: FileIO) -> int:
        """Start the command, and return the PID of its keeper, which ends with `stack`."""
        parent = os.getpid()

        def prepare() -> None:
            keeper.fork_command(reports.fileno(), parent)
            become(self._account)

        # Only root can switch. For any other user, Popen fails unless the account is its own.
        required = self._account if os.geteuid() != 0 else None
        try:
            process = subprocess.Popen(
                self._argv,
                stdin=stdin if self._text else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                env=self._environment,
                cwd=self._directory,
                user=required.uid if required else None,
                group=required.gid if required else None,
                preexec_fn=prepare,
            )
        except subprocess.SubprocessError:
            raise PermissionError("no process can be made with its user and priority") from None
        stack.enter_context(process)
        stack.callback(process.kill)
        return process.pid

    def _start_resident(
        self, stack: ExitStack, keepers: ResidentKeepers, its: Sequence[FileIO], reports: FileIO
    ) -> int:
        """Like `_start`. `its` has the keeper's ends of the input, the output and `reports`."""
        resident = keepers.take()

        def dismiss(error: type[BaseException] | None, *_: object) -> None:
            # The reports have been read, so the pipe is readable only at its end.
            if error is None and _is_readable(reports):
                keepers.give_back(resident)
            else:
                resident.kill()

        stack.push(dismiss)
        stdin, output, its_reports = its
        if not self._text:
            stdin = stack.enter_context(FileIO(os.devnull))
        descriptors = [stdin.fileno(), output.fileno(), its_reports.fileno()]
        resident.start(self._argv, self._environment, descriptors)
        return resident.pid

    # While the command runs.

    def _communicate(self, reports: FileIO, stdin: FileIO, output: FileIO) -> int:
        """Write the input and collect the output until the command exits. Return its exit code."""
        os.set_blocking(stdin.fileno(), False)
        poll = select.poll()
        poll.register(output, select.POLLIN)
        poll.register(reports, select.POLLIN)
        if self._text:
            poll.register(stdin, select.POLLOUT)
        while True:
            ready = dict(poll.poll())
            if reports.fileno() in ready:
                break
            if ready.pop(output.fileno(), None) and not self._read(output):
                poll.unregister(output)
            if ready and not self._write(stdin):
                poll.unregister(stdin)
                stdin.close()
        return _read_report(reports)

    def _await_group(self, output: FileIO) -> None:
        """Collect the output until the command's work has ended, or is being stopped."""
        poll = select.poll()
        poll.register(output, select.POLLIN)
        while self._has_background_work() and not (self._is_terminated or self._is_killed):
            if poll.poll(GROUP_SECONDS * 1000) and not self._read(output):
                poll.unregister(output)

    def _has_background_work(self) -> bool:
        """`timeout 1h job &` leaves the process group, but only a daemon leaves the session."""
        if _has_members(self._pid):
            return True
        return any(each.session == self._pid for each in self.processes())

    def _read(self, output: FileIO) -> bool:
        """Return whether more output may follow."""
        chunk = os.read(output.fileno(), PIPE_BYTES)
        if self._on_output:
            self._on_output(chunk)
        self.printed_bytes += len(chunk)
        self.output = (self.output + chunk)[-self._max_output_bytes :]
        return bool(chunk)

    def _write(self, stdin: FileIO) -> bool:
        """Return whether input remains to be written."""
        try:
            written_bytes = stdin.write(self._text) or 0
            self._text = self._text[written_bytes:]
        except BrokenPipeError:  # Not every command reads its input.
            self._text = b""
        return bool(self._text)

    # After its exit.

    def _read_rest(self, output: FileIO, deadline: float) -> None:
        poll = select.poll()
        poll.register(output, select.POLLIN)
        while poll.poll(max(deadline - time.monotonic(), 0) * 1000) and self._read(output):
            if time.monotonic() >= deadline:
                return

    def _handle_leftovers(self, ended: _Ending, output: FileIO, *, kills_all: bool) -> None:
        found = self.processes()
        if kills_all:
            self.killed = found
            self.kill()
        else:
            self.killed = [each for each in found if each.group == self._pid]
            self.remaining = [each for each in found if each.group != self._pid]
            keeper.signal_groups({self._pid}, signal.SIGKILL)
        if self._is_killed:
            self._await_all(ended, output)

    def _await_all(self, ended: _Ending, output: FileIO) -> None:
        """Wait until no process is left. One that cannot be killed may still do its work."""
        while not ended.wait(keeper.KILL_AGAIN_SECONDS):
            if self._is_killed:
                self.kill()
            self._read_rest(output, 0)  # A full pipe would block a process that is cleaning up.
        self._read_rest(output, 0)

    def _forget_keeper(self) -> None:
        with self._lock:
            self._keeper = None


class _Ending:
    """Tells when all descendants of a keeper have ended, by which time `fd` is readable.

    An ordinary keeper then exits, and a resident one closes its pipe for reports.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._poll = select.poll()
        self._poll.register(self._fd, select.POLLIN)

    def wait(self, seconds: float) -> bool:
        return bool(self._poll.poll(seconds * 1000))

    def close(self) -> None:
        os.close(self._fd)


def _pipe(stack: ExitStack) -> tuple[FileIO, FileIO]:
    read, write = os.pipe()
    return stack.enter_context(FileIO(read)), stack.enter_context(FileIO(write, "w"))


def _has_members(group: int) -> bool:
    """A scan of /proc could miss a process that forks and exits, so the kernel is asked."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # Its processes belong to another user.
    return True


def _is_readable(pipe: FileIO) -> bool:
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return bool(poll.poll(0))


def _read_pid(reports: FileIO) -> int:
    """Return a keeper's first report. Raises OSError if it could not start the command."""
    pid = _read_report(reports)
    if pid < 0:
        raise OSError(-pid, os.strerror(-pid))
    return pid


def _read_report(reports: FileIO) -> int:
    if data := reports.read(keeper.REPORT.size):
        number: int = keeper.REPORT.unpack(data)[0]
        return number
    raise ChildProcessError(f'its parent process "{keeper.TITLE}" was killed')
