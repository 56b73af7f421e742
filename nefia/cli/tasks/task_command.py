"""Runs the command of `nefia queue work` for one task, and stops it when it must not go on."""

from __future__ import annotations

import json
import math
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Collection, Mapping
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from dataclasses import dataclass, field

import msgspec

from nefia.admin.worker import CERTAIN_SHARE, AttemptFailed, Lease, ShortenableResult
from nefia.api.queue import Task
from nefia.base.command_runner import CommandRunner
from nefia.base.errors import InvalidArgument
from nefia.base.program_output import Mask
from nefia.base.system import signal_name
from nefia.base.text import format_duration
from nefia.cli.output import is_data, json_line, write_data
from nefia.cli.tasks.result import CommandResult
from nefia.guard.commands import environment_for
from nefia.guard.linux.processes import MARK, OWN_VARIABLES
from nefia.guard.linux.syscalls import GroupDeathSignal

MAX_OUTPUT_BYTES = 15 * 1024
"""How much of the end of the output is stored. It fits into an error too, with its first line."""
LOOK_SECONDS = 0.02
OUTPUT_SECONDS = 0.1
"""How long the output of an ended command may still arrive, such as through `tee`."""
TIME_LIMIT_GRACE_SECONDS = 5.0
SHUTDOWN_GRACE_SECONDS = 0.3

_SET_BY_INTERPRETERS = ("LC_CTYPE", "PWD", "OLDPWD", "SHLVL", "_")
"""Python and a wrapping shell add these to a service's environment."""
_SECRET_NAME = re.compile(
    r"(SECRET|TOKEN|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|KEY)S?$", re.IGNORECASE
)


def mask_for(environment: Mapping[str, str], named: Collection[str]) -> Mask:
    return Mask((name, environment[name]) for name in masked_variables(environment, named))


def masked_variables(environment: Mapping[str, str], named: Collection[str]) -> list[str]:
    """Return the names of the variables that may hold a secret.

    In a service of nefia, those are all of its `env`. Elsewhere the environment is full of paths
    and names that would garble the output, so only the variable's name can tell.
    """
    if unset := [name for name in named if name not in environment]:
        raise InvalidArgument(f"--mask names {unset[0]}, but no such environment variable is set")
    names = {*named, *filter(_SECRET_NAME.search, environment)}
    if MARK in environment:
        inherited = {*environment_for(None), *OWN_VARIABLES, *_SET_BY_INTERPRETERS}
        names |= environment.keys() - inherited
    return sorted(names)


@dataclass(frozen=True)
class _Interruption:
    reason: str
    grace_seconds: float
    """The time between SIGTERM and SIGKILL."""
    retry_after: float | None


@dataclass(frozen=True, kw_only=True)
class TaskCommand:
    """The command and its settings, which are options of `nefia queue work`. Threads share it."""

    argv: tuple[str, ...]
    mask: Mask
    is_raw: bool
    time_limit: float | None
    lease_seconds: float
    retry_on: frozenset[int] | None
    retry_after: float | None
    _is_json: bool = field(default_factory=is_data)
    """Only the main thread can ask for the output format."""
    _must_stop: threading.Event = field(default_factory=threading.Event)
    _printing: threading.Lock = field(default_factory=threading.Lock)

    def stop_all(self) -> None:
        """Stop the running commands, and return their tasks."""
        self._must_stop.set()

    def run(self, task: Task, lease: Lease) -> object:
        """Return the task's result, or raise AttemptFailed. This is the function of a `Worker`."""
        runner = CommandRunner(
            self.argv, _environment(task), text=self._input(task), max_output_bytes=MAX_OUTPUT_BYTES
        )
        ended: Future[int] = Future()
        threading.Thread(target=_run_to_its_end, args=(runner, ended), daemon=True).start()
        interruption = self._supervise(runner, ended, lease)
        try:
            code = ended.result()
        except OSError as error:
            reason = f"{self.argv[0]} cannot be run: {error.strerror or error}"
            self._print(task, reason, None)
            raise AttemptFailed(reason, self.retry_after) from None
        omitted_bytes = runner.printed_bytes - len(runner.output)
        result = CommandResult(code, self.mask.output(runner.output), omitted_bytes)
        if interruption is not None:
            # A command that handles SIGTERM may exit with 0, although its work is not done.
            self._print(task, interruption.reason, None)
            raise _failure(interruption.reason, result, interruption.retry_after)
        reason = f"exit code {code}" if code >= 0 else f"killed by {signal_name(-code)}"
        self._print(task, reason, code if code >= 0 else None)
        if self._is_failure(code):
            raise _failure(reason, result, self.retry_after)
        return ShortenableResult(*map(msgspec.to_builtins, (result, result.without_output())))

    def _input(self, task: Task) -> bytes:
        is_text = self.is_raw and isinstance(task.payload, str)
        text: str = task.payload if is_text else json.dumps(task.payload, ensure_ascii=False) + "\n"
        return text.encode(errors="backslashreplace")  # JSON allows a lone surrogate.

    def _supervise(
        self, runner: CommandRunner, ended: Future[int], lease: Lease
    ) -> _Interruption | None:
        """Wait until the command has ended. Return why it was stopped, if it was."""
        deadline = time.monotonic() + (self.time_limit or math.inf)
        first = None
        kill_at = math.inf
        while not wait([ended], LOOK_SECONDS).done and not runner.has_exited:
            # A later interruption may be more urgent than the first.
            if interruption := self._interruption(lease, deadline):
                if first is None:
                    first = interruption
                    runner.send(signal.SIGTERM)
                kill_at = min(kill_at, time.monotonic() + interruption.grace_seconds)
            if time.monotonic() >= kill_at:
                runner.kill()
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
            return _Interruption(reason, TIME_LIMIT_GRACE_SECONDS, self.retry_after)
        return None

    def _is_failure(self, code: int) -> bool:
        if code <= 0 or self.retry_on is None:
            return code != 0
        return code in self.retry_on

    def _print(self, task: Task, outcome: str, exit_code: int | None) -> None:
        """Log how a command has ended. A closed stdout must not cost the task its result."""
        fields = {"id": task.id, "host": task.host, "attempt": task.attempt}
        event = json_line(fields | {"exit_code": exit_code, "outcome": outcome})
        host = f" for {task.host}" if task.host else ""
        text = f"Task {task.id}{host}, attempt {task.attempt}: {outcome}"
        with self._printing, suppress(OSError):
            write_data(event if self._is_json else text)
            sys.stdout.flush()


def _environment(task: Task) -> dict[str, str]:
    return {
        **os.environ,
        "NEFIA_TASK_ID": task.id,
        "NEFIA_TASK_QUEUE": task.queue,
        "NEFIA_TASK_HOST": task.host,
        "NEFIA_TASK_KEY": task.key,
        "NEFIA_ATTEMPT": str(task.attempt),
        "NEFIA_TOKEN": str(task.token),
    }


def _run_to_its_end(runner: CommandRunner, ended: Future[int]) -> None:
    """Nobody would extend the lease of a killed worker, so its commands die with it."""
    try:
        with closing(GroupDeathSignal()) as death_signal:
            code = runner.run(OUTPUT_SECONDS, on_start=death_signal.arm)
    except Exception as error:
        ended.set_exception(error)
    else:
        ended.set_result(code)


def _failure(reason: str, result: CommandResult, retry_after: float | None) -> AttemptFailed:
    short_error = _error(reason, result.without_output())
    return AttemptFailed(_error(reason, result), retry_after, short_error)


def _error(reason: str, result: CommandResult) -> str:
    lines = [reason]
    if result.omitted_bytes:
        lines.append(f"[{result.omitted_bytes} bytes are left out]")
    if result.output:
        lines.append(result.output)
    return "\n".join(lines)
