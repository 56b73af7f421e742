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
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from nefia.api.queue import NOT_BEGUN, Task, is_lease_expiry
from nefia.base.command_runner import CommandRunner, Dialogue
from nefia.base.errors import InvalidArgument
from nefia.base.mask import PATH_VARIABLES, SECRET_NAME, Mask, passwords_in
from nefia.base.procfs import Process
from nefia.base.resident_keepers import ResidentKeepers
from nefia.base.system import signal_name
from nefia.base.text import format_duration, printable
from nefia.cli.output import is_data, json_line, write_data
from nefia.cli.queue.remote import RemoteCommand, removal_of_mark
from nefia.cli.queue.result import CommandResult
from nefia.cli.queue.ssh_command import NoConnection
from nefia.cli.queue.ssh_connections import Connection, Connections
from nefia.cli.session.ssh import EXIT_SSH_FAILED
from nefia.client.held_tasks import CERTAIN_SHARE, Lease
from nefia.client.reports import AttemptFailed, AttemptPostponed, ShortenableResult
from nefia.guard.commands import environment_for
from nefia.guard.processes import EXIT_NOT_RUN, MARK, OWN_VARIABLES
from nefia.guard.sandbox import NO_MAIL
from nefia.linux.syscalls import GroupDeathSignal

MAX_OUTPUT_BYTES = 15 * 1024
"""How much of the end of the output is stored. It fits into an error too, with its first line."""
LOOK_SECONDS = 0.02
OUTPUT_SECONDS = 0.1
"""How long the output of an ended command may still arrive, such as through `tee`."""
TIME_LIMIT_GRACE_SECONDS = 5.0
SHUTDOWN_GRACE_SECONDS = 0.3
HANG_UP_SECONDS = 0.5
"""How long ssh may go on after its command's end. A daemon on the host can keep it for ever."""
KILL_SECONDS = 5.0
"""A process that outlives SIGKILL by this long is reported."""
BUSY_HOST_SECONDS = (1.0, 60.0)
"""The shortest and the longest pause before a host that still runs a command is asked again."""
BUSY_HOST_SHARE = 0.1
"""Within those limits, the pause is this part of the task's age."""
MAX_CANCELLED = 8
"""The most cancelled commands, still running on its host, that one attempt passes."""
MAX_NAMED = 5
"""The most processes or variables of one kind that a result names."""

_SET_BY_INTERPRETERS = ("LC_CTYPE", "PWD", "OLDPWD", "SHLVL", "_", "PYTHONUNBUFFERED")
"""Python and a wrapping shell add these to a service's environment, or nefia does for them."""

_log = logging.getLogger("nefia.worker")


class Secrets:
    """The variables whose values are kept out of the stored output."""

    def __init__(self, environment: Mapping[str, str], named: Collection[str]) -> None:
        # Of any other variable only the passwords go, since its host may be in every line.
        secrets = {name: passwords_in(value) for name, value in environment.items()}
        secrets |= {name: [environment[name]] for name in _masked_variables(environment, named)}
        self.names = sorted(name for name, values in secrets.items() if values)
        paths = [(name, environment[name]) for name in PATH_VARIABLES if name in environment]

        def mask_of(names: list[str]) -> Mask:
            # A result is data that programs read, and it lists the names beside the output.
            variables = [(name, value) for name in names for value in secrets[name]]
            harmless = [each for each in paths if each[0] not in named]
            return Mask([*variables, *harmless], always=named, placeholder="***")

        self._all = mask_of(self.names)
        self._each = {name: mask_of([name]) for name in self.names}

    def mask(self, output: bytes) -> tuple[str, tuple[str, ...]]:
        """Return the masked output, and the variables whose values it had."""
        text = output.decode(errors="replace")
        masked = self._all.output(text)
        if masked == text:
            return text, ()
        found = [name for name, mask in self._each.items() if mask.output(text) != text]
        return masked, _first(found)


def _masked_variables(environment: Mapping[str, str], named: Collection[str]) -> list[str]:
    """Return the names of the variables that may hold a secret.

    In a service of nefia, those are all of its `env`. Elsewhere the environment is full of paths
    and names that would garble the output, so only the variable's name can tell.
    """
    if unset := [name for name in named if name not in environment]:
        raise InvalidArgument(f"--mask names {unset[0]}, but no such environment variable is set")
    names = {*named, *filter(SECRET_NAME.search, environment)}
    if MARK in environment:
        inherited = {*environment_for(None), *OWN_VARIABLES, *_SET_BY_INTERPRETERS}
        inherited |= {name for name, hint in NO_MAIL.items() if environment.get(name) == hint}
        names |= environment.keys() - inherited
    return sorted(names)


@dataclass(frozen=True)
class _Interruption:
    reason: str
    grace_seconds: float
    """The time between SIGTERM and SIGKILL."""
    retry_after: float | None


class _Printing(Dialogue):
    """Copies a command's output to the worker's own. A closed stdout must not end the command."""

    def filter(self, chunk: bytes) -> bytes:
        with suppress(OSError):
            sys.stdout.buffer.write(chunk)
            sys.stdout.buffer.flush()
        return chunk


class _HostIsBusy(Exception):
    """The host has not taken the command, because that of an earlier task still runs there."""

    def __init__(self, task_id: str) -> None:
        super().__init__(task_id)
        self.task_id = task_id


@dataclass(frozen=True, kw_only=True)
class TaskCommand:
    """The command and its settings, which are options of `nefia queue work`. Threads share it."""

    argv: tuple[str, ...]
    secrets: Secrets
    is_raw: bool
    prints_output: bool = False
    is_ssh: bool = False
    is_cancelled: Callable[[str], bool] | None = None
    """Tells by a task's id whether the host need not wait for its command any more. None if the
    commands of a host may overlap."""
    connections: Connections | None = None
    """Without them, each attempt over ssh runs `argv` as it is."""
    keepers: ResidentKeepers = field(default_factory=ResidentKeepers)
    time_limit: float | None
    lease_seconds: float
    retry_on: frozenset[int] | None
    retry_after: float | None
    _is_json: bool = field(default_factory=is_data)
    """Only the main thread can ask for the output format."""
    _must_stop: threading.Event = field(default_factory=threading.Event)
    _printing: threading.Lock = field(default_factory=threading.Lock)
    _turns: WeakValueDictionary[str, threading.Lock] = field(default_factory=WeakValueDictionary)
    """By task ID, the lock of the attempt that runs."""
    _choosing: threading.Lock = field(default_factory=threading.Lock)
    """Guards `_turns`."""

    def stop_all(self) -> None:
        """Stop the running commands, and return their tasks."""
        self._must_stop.set()

    def run(self, task: Task, lease: Lease) -> object:
        """Return the task's result, or raise AttemptFailed. This is the function of a `Worker`.

        Another thread may still be stopping an earlier attempt of the task, as after a freeze of
        the worker, or after a cancellation and a retry. This attempt waits for that one.
        """
        with self._choosing:
            turn = self._turns.setdefault(task.id, threading.Lock())
        with turn:
            if self.is_ssh and is_lease_expiry(task.error):
                # The last worker could not say whether the payload has begun. It may still run.
                lost = CommandResult(EXIT_SSH_FAILED, f"{task.error}\n", 0)
                return self._finish_unknown(task, "the last attempt was not reported", lost)
            if interruption := self._interruption(lease, math.inf):
                raise self._not_run(task, interruption.reason, interruption.retry_after)
            if self.is_ssh:
                return self._attempt_on_host(task, lease)
            return self._attempt(task, lease)

    def _attempt_on_host(self, task: Task, lease: Lease) -> object:
        """Run the task over ssh, or postpone it if its host still runs an earlier command."""
        cancelled: list[str] = []
        while True:
            try:
                remote = RemoteCommand(
                    task,
                    may_begin=lambda: lease.held,
                    is_in_order=self.is_cancelled is not None,
                    cancelled=cancelled,
                )
            except InvalidArgument as error:
                raise self._not_run(task, error.message, self.retry_after) from None
            try:
                with self._connection(task, lease) as connection:
                    return self._attempt(task, lease, remote, connection)
            except _HostIsBusy as busy:
                may_pass = self.is_cancelled is not None and self.is_cancelled(busy.task_id)
                if not may_pass or len(cancelled) >= MAX_CANCELLED:
                    raise self._postpone(task, busy.task_id) from None
                cancelled.append(busy.task_id)

    @contextmanager
    def _connection(self, task: Task, lease: Lease) -> Iterator[Connection | None]:
        """Hold a connection to the task's host. Raises AttemptFailed if there is none."""
        if self.connections is None:
            yield None
            return
        try:
            connection = self.connections.take(task.host, _environment(task))
        except NoConnection as failure:
            raise self._not_connected(task, failure) from None
        except OSError as error:
            raise self._not_run(task, self._cannot_run(error), self.retry_after) from None
        try:
            self._await_login(task, lease, connection)
            yield connection
        finally:
            self.connections.give_back(connection)

    def _await_login(self, task: Task, lease: Lease, connection: Connection) -> None:
        deadline = time.monotonic() + (self.time_limit or math.inf)
        try:
            while not connection.is_ready():
                if interruption := self._interruption(lease, deadline):
                    raise self._not_run(task, interruption.reason, interruption.retry_after)
                time.sleep(LOOK_SECONDS)
        except NoConnection as failure:
            raise self._not_connected(task, failure) from None

    def _attempt(
        self,
        task: Task,
        lease: Lease,
        remote: RemoteCommand | None = None,
        connection: Connection | None = None,
    ) -> object:
        argv = connection.argv if connection else self.argv
        runner = CommandRunner(
            (*argv, *remote.arguments) if remote else argv,
            _environment(task),
            text=remote.input if remote else self._input(task),
            max_output_bytes=MAX_OUTPUT_BYTES,
            dialogue=_Printing() if self.prints_output else remote,
            awaits_group=remote is None,  # ssh's own processes, such as a proxy, do no work.
            keepers=self.keepers,
        )
        ended: Future[int] = Future()
        threading.Thread(target=self._run_to_its_end, args=(runner, ended), daemon=True).start()
        interruption = self._supervise(task, runner, ended, lease, remote)
        try:
            result = self._result(runner, ended.result())
        except OSError as error:
            reason = self._cannot_run(error)
            if isinstance(error, ChildProcessError):  # The command has run, but its keeper is gone.
                reason = f"{self.argv[0]} was stopped: {error}"
            result = self._result(runner, EXIT_NOT_RUN)
            if remote is not None and remote.may_have_begun:
                return self._finish_unknown(task, reason, result)
            if remote is not None:
                reason += NOT_BEGUN
            raise self._fail(task, reason, result, self.retry_after) from None
        if interruption is None and runner.was_signalled:
            interruption = _Interruption("stopped by a signal to all processes of the worker", 0, 0)
        if connection is not None:
            connection.is_clean = result.exit_code == 0 and interruption is None
        if remote is not None:
            return self._finish_remote(task, result, interruption, remote)
        if interruption is not None:
            # A command that handles SIGTERM may exit with 0, although its work is not done.
            raise self._fail(task, interruption.reason, result, interruption.retry_after)
        return self._finish(task, result)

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
                code = runner.run(OUTPUT_SECONDS, arm, self._is_failure)
        except Exception as error:
            ended.set_exception(error)
        else:
            ended.set_result(code)

    def _input(self, task: Task) -> bytes:
        is_text = self.is_raw and isinstance(task.payload, str)
        text: str = task.payload if is_text else json.dumps(task.payload, ensure_ascii=False) + "\n"
        return text.encode(errors="backslashreplace")  # JSON allows a lone surrogate.

    def _supervise(
        self,
        task: Task,
        runner: CommandRunner,
        ended: Future[int],
        lease: Lease,
        remote: RemoteCommand | None,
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
            if remote is not None and remote.exit_code is not None:
                kill_at = min(kill_at, time.monotonic() + HANG_UP_SECONDS)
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
            return _Interruption(reason, TIME_LIMIT_GRACE_SECONDS, self.retry_after)
        return None

    def _is_failure(self, code: int) -> bool:
        if code > 0 and self.retry_on is not None:
            return code in self.retry_on
        return code != 0

    # The outcome.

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

    def _finish(self, task: Task, result: CommandResult) -> object:
        """Judge a command that has ended by itself."""
        code = result.exit_code
        reason = _describe(code)
        self._print(task, reason, code if code >= 0 else None, result)
        if self._is_failure(code):
            raise _failure(reason, result, self.retry_after)
        return _stored(result)

    def _finish_remote(
        self,
        task: Task,
        result: CommandResult,
        interruption: _Interruption | None,
        remote: RemoteCommand,
    ) -> object:
        """Fail the attempt only if the command has certainly not begun, or `--retry-on` says so."""
        result = replace(result, killed=(), remaining=())  # They are ssh's own, such as a proxy.
        if remote.busy_with is not None:
            raise _HostIsBusy(remote.busy_with)
        if remote.exit_code is not None:
            return self._finish(task, replace(result, exit_code=remote.exit_code))
        reason = interruption.reason if interruption else f"ssh: {_describe(result.exit_code)}"
        if remote.may_have_begun:
            return self._finish_unknown(task, reason, result)
        retry_after = interruption.retry_after if interruption else self.retry_after
        raise self._fail(task, reason + NOT_BEGUN, result, retry_after)

    def _finish_unknown(self, task: Task, reason: str, result: CommandResult) -> object:
        self._print(task, f"{reason}; the outcome is unknown", None, result)
        return _stored(result.with_unknown_outcome(EXIT_SSH_FAILED))

    def _fail(
        self, task: Task, reason: str, result: CommandResult, retry_after: float | None
    ) -> AttemptFailed:
        self._print(task, reason, None, result)
        return _failure(reason, result, retry_after)

    def _not_run(self, task: Task, reason: str, retry_after: float | None) -> AttemptFailed:
        if self.is_ssh:
            reason += NOT_BEGUN
        return self._fail(task, reason, CommandResult(EXIT_NOT_RUN, "", 0), retry_after)

    def _not_connected(self, task: Task, failure: NoConnection) -> AttemptFailed:
        output, masked = self.secrets.mask(failure.output)
        result = CommandResult(EXIT_SSH_FAILED, output, 0, masked=masked)
        return self._fail(task, failure.reason + NOT_BEGUN, result, self.retry_after)

    def _cannot_run(self, error: OSError) -> str:
        return f"{self.argv[0]} cannot be run: {error.strerror or error}"

    def _postpone(self, task: Task, earlier: str) -> AttemptPostponed:
        reason = f"the command of task {earlier} still runs on the host; wait, or end it there"
        if earlier != task.id:
            reason += f", or run `{removal_of_mark(task, earlier)}` there to go on beside it"
        self._print(task, f"postponed, since {reason}", None, CommandResult(EXIT_NOT_RUN, "", 0))
        age = datetime.fromisoformat(task.updated_at) - datetime.fromisoformat(task.created_at)
        shortest, longest = BUSY_HOST_SECONDS
        pause = min(max(BUSY_HOST_SHARE * age.total_seconds(), shortest), longest)
        return AttemptPostponed(reason, pause)

    def _print(self, task: Task, outcome: str, code: int | None, result: CommandResult) -> None:
        """Log how a command has ended. A closed stdout must not cost the task its result."""
        event = {"id": task.id, "host": task.host, "attempt": task.attempt}
        event |= {"exit_code": code, "outcome": outcome}
        host = f" for {task.host}" if task.host else ""
        text = f"Task {task.id}{host}, attempt {task.attempt}: {outcome}"
        for what, names in (("killed", result.killed), ("remaining", result.remaining)):
            if names:
                event[what] = names
                text += f"; {what}: {', '.join(names)}"
        with self._printing, suppress(OSError):
            write_data(json_line(event) if self._is_json else text)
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


def _describe(code: int) -> str:
    return f"exit code {code}" if code >= 0 else f"killed by {signal_name(-code)}"


def _named(processes: Sequence[Process]) -> tuple[str, ...]:
    """Name processes without their arguments, which may hold secrets."""
    return _first([f"{printable(each.name)} (pid {each.pid})" for each in processes])


def _first(names: Sequence[str]) -> tuple[str, ...]:
    more = len(names) - MAX_NAMED
    return (*names[:MAX_NAMED], f"{more} more") if more > 0 else tuple(names)


def _stored(result: CommandResult) -> ShortenableResult:
    # The `--wait` of 0.5.0 takes a result with fields that it does not know for a success.
    whole = result.with_notes_as_output() if result.exit_code else result
    return ShortenableResult(*map(msgspec.to_builtins, (whole, result.without_output())))


def _failure(reason: str, result: CommandResult, retry_after: float | None) -> AttemptFailed:
    short_error = _error(reason, result.without_output())
    return AttemptFailed(_error(reason, result), retry_after, short_error)


def _error(reason: str, result: CommandResult) -> str:
    lines = [reason]
    if result.omitted_bytes:
        lines.append(f"[{result.omitted_bytes} bytes are left out]")
    if output := result.with_notes_as_output().output:
        lines.append(output)
    return "\n".join(lines)
