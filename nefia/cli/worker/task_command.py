"""Runs the command of `nefia queue work` for one task, and turns its exit into the task's result.

Each run is an *attempt*. One thread runs the command, while the worker's thread watches for an
*interruption*: the worker is stopped, the task's lease is lost, or the time limit is over. The
command then gets SIGTERM, and SIGKILL after a grace period. The attempt lasts until the command's
process group is empty, so it includes work in the background.
"""

import json
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from nefia.api.queue import Task
from nefia.api.task_facts import Ending
from nefia.base.command_runner import CommandRunner
from nefia.base.procfs import Process
from nefia.base.resident_keepers import ResidentKeepers
from nefia.base.text import format_duration, printable
from nefia.cli.worker.attempts import (
    MAX_OUTPUT_BYTES,
    TIME_LIMIT_GRACE_SECONDS,
    Attempts,
    first_names,
    variables_of,
)
from nefia.cli.worker.result import CommandResult
from nefia.client.held_tasks import CERTAIN_SHARE, Lease
from nefia.guard.processes import EXIT_NOT_RUN
from nefia.linux.syscalls import GroupDeathSignal

LOOK_SECONDS = 0.02
OUTPUT_SECONDS = 0.1
"""How long the output of an ended command may still arrive, such as through `tee`."""
SHUTDOWN_GRACE_SECONDS = 0.3
KILL_SECONDS = 5.0
"""A process that outlives SIGKILL by this long is reported."""

_log = logging.getLogger("nefia.worker")


@dataclass(frozen=True)
class _Interruption:
    reason: str
    grace_seconds: float
    """The time between SIGTERM and SIGKILL."""
    retry_after: float | None
    ending: Ending = Ending.UNKNOWN


def _print(chunk: bytes) -> None:
    """Copy a command's output to the worker's own. A closed stdout must not end the command."""
    with suppress(OSError):
        sys.stdout.buffer.write(chunk)
        sys.stdout.buffer.flush()


@dataclass(frozen=True, kw_only=True)
class TaskCommand(Attempts):
    """The command that runs on this machine for each task."""

    argv: tuple[str, ...]
    is_raw: bool
    prints_output: bool = False
    keepers: ResidentKeepers = field(default_factory=ResidentKeepers)
    lease_seconds: float
    _environment: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    """Reading `os.environ` for each command would take a tenth of a short one's time."""
    _turns: WeakValueDictionary[str, threading.Lock] = field(default_factory=WeakValueDictionary)
    """By task ID, the lock of the attempt that runs."""
    _choosing: threading.Lock = field(default_factory=threading.Lock)
    """Guards `_turns`."""

    def run(self, task: Task, lease: Lease) -> object:
        """Another thread may still be stopping an earlier attempt of the task, as after a freeze of
        the worker, or after a cancellation and a retry. This attempt waits for that one.
        """
        with self._choosing:
            turn = self._turns.setdefault(task.id, threading.Lock())
        with turn:
            if interruption := self._interruption(lease, math.inf):
                not_run = CommandResult(EXIT_NOT_RUN, "", 0)
                raise self.failure(
                    task, interruption.reason, not_run, interruption.retry_after, Ending.NOT_BEGUN
                )
            return self._attempt(task, lease)

    def _attempt(self, task: Task, lease: Lease) -> object:
        runner = CommandRunner(
            self.argv,
            self._environment | variables_of(task),
            text=self._input(task),
            max_output_bytes=MAX_OUTPUT_BYTES,
            on_output=_print if self.prints_output else None,
            awaits_group=True,
            keepers=self.keepers,
        )
        ended: Future[int] = Future()
        threading.Thread(target=self._run_to_its_end, args=(runner, ended), daemon=True).start()
        interruption = self._supervise(task, runner, ended, lease)
        try:
            result = self._result(runner, ended.result())
        except OSError as error:
            reason = f"{self.argv[0]} cannot be run: {error.strerror or error}"
            ending = Ending.FAILED  # As for a shell, whose exit code would be 127.
            if isinstance(error, ChildProcessError):  # The command has run, but its keeper is gone.
                reason = f"{self.argv[0]} was stopped: {error}"
                ending = Ending.UNKNOWN
            result = self._result(runner, EXIT_NOT_RUN)
            raise self.failure(task, reason, result, self.retry_after, ending) from None
        if interruption is None and runner.was_signalled:
            interruption = _Interruption("stopped by a signal to all processes of the worker", 0, 0)
        if interruption is not None:
            # A command that handles SIGTERM may exit with 0, although its work is not done.
            raise self.failure(
                task, interruption.reason, result, interruption.retry_after, interruption.ending
            )
        return self.finish(task, result)

    def _run_to_its_end(self, runner: CommandRunner, ended: Future[int]) -> None:
        """Run the command, and put its exit code or the error into `ended`.

        If the worker is killed, its lease expires and another worker gets the task, so the command
        must die too. The runner's helper process, the *keeper*, then kills the command. If the
        keeper is killed as well, the kernel does it through `GroupDeathSignal`.
        """

        def arm(group: int) -> None:
            with suppress(ProcessLookupError):  # A quick command has already ended.
                death_signal.arm(group)

        try:
            with closing(GroupDeathSignal()) as death_signal:
                code = runner.run(OUTPUT_SECONDS, arm, self.is_failure)
        except Exception as error:
            ended.set_exception(error)
        else:
            ended.set_result(code)

    def _input(self, task: Task) -> bytes:
        is_text = self.is_raw and isinstance(task.payload, str)
        text: str = task.payload if is_text else json.dumps(task.payload, ensure_ascii=False) + "\n"
        return text.encode(errors="backslashreplace")  # JSON allows a lone surrogate.

    def _supervise(
        self, task: Task, runner: CommandRunner, ended: Future[int], lease: Lease
    ) -> _Interruption | None:
        """Wait until the attempt's processes have ended. Return why it was stopped, if it was."""
        deadline = time.monotonic() + (self.time_limit or math.inf)
        first = None
        kill_at = math.inf
        while not wait([ended], LOOK_SECONDS).done and time.monotonic() < kill_at:
            if first is None and runner.has_exited:
                break
            # A later interruption may be more urgent than the first.
            if interruption := self._interruption(lease, deadline):
                if first is None and runner.terminate():
                    first = interruption
                kill_at = min(kill_at, time.monotonic() + interruption.grace_seconds)
        if time.monotonic() >= kill_at:
            runner.kill()
        if not wait([ended], KILL_SECONDS).done:
            _log.warning(
                "task %s is held until these processes end, which cannot be killed: %s",
                task.id,
                ", ".join(_named(runner.processes())),
            )
        return first

    def _interruption(self, lease: Lease, deadline: float) -> _Interruption | None:
        if self._must_stop.is_set():
            return _Interruption("stopped, since the worker was stopped", SHUTDOWN_GRACE_SECONDS, 0)
        if not lease.held:
            # The command must be gone before the rest of the lease has passed.
            grace_seconds = min(
                self.lease_seconds * (1 - CERTAIN_SHARE) / 2, TIME_LIMIT_GRACE_SECONDS
            )
            return _Interruption("stopped, since the lease was lost", grace_seconds, 0)
        if self.time_limit is not None and time.monotonic() >= deadline:
            reason = f"stopped at the time limit of {format_duration(self.time_limit)}"
            return _Interruption(reason, TIME_LIMIT_GRACE_SECONDS, self.retry_after, Ending.FAILED)
        return None

    def _result(self, runner: CommandRunner, code: int) -> CommandResult:
        output, masked = self.secrets.mask(runner.output)
        return CommandResult(
            exit_code=code,
            output=output,
            omitted_bytes=runner.printed_bytes - len(runner.output),
            killed=_named(runner.killed),
            remaining=_named(runner.remaining),
            masked=masked,
        )


def _named(processes: Sequence[Process]) -> tuple[str, ...]:
    """Name processes without their arguments, which may hold secrets."""
    return first_names([f"{printable(each.name)} (pid {each.pid})" for each in processes])
