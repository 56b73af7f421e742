"""`nefia queue work --ssh`: runs a task's command on its host, at most once, and gets its result.

An attempt has three steps. The host prepares a run (`host_shell`), the run's handle is stored in
the task (`state.queue.detached`), and only then is the command sent. From then on the worker merely
watches. If it is stopped, or loses its lease or its connection, the command goes on. The task is
then postponed, and the worker that claims it next finds the handle, and collects the result.

Nobody can take over if the host keeps no files, or if the cluster is below feature level 12 and
stores no handle. A stopping worker waits for such a command, and a lost one has an unknown outcome.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime

from msgspec.structs import replace

from nefia.api import queue as api
from nefia.api.action import Request
from nefia.api.queue import Task
from nefia.api.task_facts import NOT_BEGUN, Ending
from nefia.base.errors import InvalidArgument, NefiaError
from nefia.base.text import format_duration
from nefia.cli.session.ssh import EXIT_SSH_FAILED
from nefia.cli.worker.attempts import Attempts, environment_of, variables_of
from nefia.cli.worker.fleet import host_shell
from nefia.cli.worker.fleet.host_shell import Handle, Reply
from nefia.cli.worker.fleet.payload import Payload
from nefia.cli.worker.fleet.ssh_command import Login, NoConnection
from nefia.cli.worker.fleet.ssh_connections import Connection, Connections
from nefia.cli.worker.result import CommandResult
from nefia.client.admin_client import Abandoned, abandoned_when
from nefia.client.calls import duration_of
from nefia.client.command_workers import ask
from nefia.client.held_tasks import Lease, is_outcome_stored
from nefia.client.reports import AttemptFailed, AttemptPostponed
from nefia.client.typed_client import Client
from nefia.guard.processes import EXIT_NOT_RUN

GREETING_SECONDS = 120.0
"""How long a login and the host's first reply may take."""
HANG_UP_SECONDS = 1.0
"""How long the output may stay open after the command's exit. A daemon can keep it for ever."""
UNREACHABLE_SECONDS = (1.0, 30.0)
"""The shortest and the longest pause before a host that has a command is tried again."""
UNREACHABLE_SHARE = 0.1
"""Within those limits, the pause is this part of the command's age."""
EXIT_TIME_LIMIT = 124
"""As with `timeout`. A command that handles SIGTERM may exit with 0, although it is not done."""

_NO_FILES = "The host keeps no files of this command, or they were deleted."
_REBOOTED = "The host has rebooted."
_KILLED = (
    "The host has killed the login's processes. If logind does that at a logout, run `loginctl "
    "enable-linger` there."
)
_OUTPUT_LOST = "Some output may be missing, since the host has rebooted or could not keep it."

_log = logging.getLogger("nefia.worker")


@dataclass(frozen=True, kw_only=True)
class HostCommand(Attempts):
    """The settings of the attempts over ssh. Threads share it."""

    client: Client
    connections: Connections
    expected_seconds: float
    """After this time a command raises a notice. With 0, none does."""
    term: int = 0
    """The term of the service that this worker is, if it is one."""
    _is_leaving: threading.Event = field(default_factory=threading.Event)

    def begin_stop(self) -> None:
        self._is_leaving.set()

    def run(self, task: Task, lease: Lease) -> object:
        return _Attempt(self, task, lease).run()


class _Interrupted(Exception):
    """The worker is stopped, or has lost the task's lease."""


class _Attempt:
    def __init__(self, command: HostCommand, task: Task, lease: Lease) -> None:
        self._command = command
        self._task = task
        self._lease = lease
        self._work: api.DetachedWork | None = None
        """What the state had at the claim. None if it stores no handle for this task."""
        self._handle: Handle | None = None
        """The run whose command may have begun, if any."""
        self._can_be_taken_over = True
        self._reply = Reply()
        """The newest reply about that run."""

    def run(self) -> object:
        """Return the task's result, or raise AttemptFailed."""
        try:
            return self._run()
        except AttemptFailed:
            raise
        except NoConnection as failure:
            if self._handle is None:
                raise self._not_begun(failure.reason, failure.output) from None
            return self._leave(failure.reason, self._pause(), failure.output)
        except _Interrupted, Abandoned:
            return self._leave(self._interruption(), 0)
        except NefiaError as error:
            return self._leave(error.message, self._pause())
        except Exception as error:  # A failed attempt would run the command again.
            _log.warning("task %s is postponed", self._task.id, exc_info=error)
            return self._leave(repr(error), max(UNREACHABLE_SECONDS))

    def _run(self) -> object:
        task = self._task
        if task.ending == Ending.UNKNOWN:
            # That worker has stored no handle, and may have sent the command all the same.
            return self._unknown(task.error)
        self._work = self._ask(api.QueueGet(task.id)).detached or None
        try:
            payload = Payload.of(task)
        except InvalidArgument as error:
            raise self._not_begun(error.message) from None
        login = Login(task.host, payload.user)
        if self._work and self._work.handle:
            self._handle = Handle.parse(self._work.handle)
            boot = self._collect(login, self._handle)
            if not self._has_never_begun(boot):
                return self._finish(boot)
            self._handle = None
            if self._work.is_cancelled:
                raise self._not_begun("cancelled")
        boot = self._start(login, payload)
        if self._has_never_begun(boot):
            raise self._not_begun("the host has not taken the command")
        return self._finish(boot)

    # Talking to the host. Each of these leaves the host's report in `_reply`, and returns its boot.

    def _start(self, login: Login, payload: Payload) -> str:
        name = host_shell.new_name()
        with self._connected(login, name, host_shell.prepare(name)) as (connection, greeting):
            has_files = "files" in greeting.facts
            handle = Handle(name, greeting.boot if has_files else "")
            if self._work:
                self._store(handle)
            self._check()  # After a freeze, the host's next command may have run.
            self._handle = handle
            self._can_be_taken_over = has_files and self._work is not None
            self._reply = Reply()
            connection.call(
                host_shell.start(payload, self._command.time_limit, variables_of(self._task))
            )
            try:
                self._watch(connection)
            except NoConnection:
                if not has_files and self._reply.exit_code is None:
                    raise
        # A report that is cut short is read again, unless this connection has had the only copy.
        is_only_copy = not has_files or "spilled" in self._reply.facts
        if self._reply.is_complete or (is_only_copy and self._reply.exit_code is not None):
            return greeting.boot
        return self._collect(login, handle)

    def _watch(self, connection: Connection) -> None:
        """Wait for the report on the command, or until a daemon is known to hold that up."""
        reply = self._reply
        self._read(connection, reply, lambda: "exit" in reply.facts or reply.is_complete)
        self._read(connection, reply, lambda: "report" in reply.facts, HANG_UP_SECONDS)
        if "report" in reply.facts:
            self._read(connection, reply, lambda: reply.is_complete)

    def _collect(self, login: Login, handle: Handle) -> str:
        with self._connected(login, handle.name, host_shell.GREETING) as (connection, greeting):
            reply = self._reply = Reply()
            cancels = self._work is not None and self._work.is_cancelled
            connection.call(host_shell.collect(handle.name, cancels))
            self._read(connection, reply, lambda: reply.is_complete)
        return greeting.boot

    @contextmanager
    def _connected(self, login: Login, name: str, call: str) -> Iterator[tuple[Connection, Reply]]:
        """Hold a connection that has answered `call`, which is harmless to repeat.

        The run `name` is released once this attempt's outcome is stored.
        """
        connections = self._command.connections
        lease = self._lease
        while True:
            self._check()
            connection = connections.take(login, environment_of(self._task))
            try:
                if greeting := self._greeting(connection, call):
                    connection.release_when(name, lambda: is_outcome_stored(lease))
                    yield connection, greeting
                    return
            finally:
                connections.give_back(connection)

    def _greeting(self, connection: Connection, call: str) -> Reply | None:
        """Return None if a kept connection has ended, which says nothing about its host."""
        is_new = connection.is_new
        reply = Reply()
        connection.call(call)
        try:
            self._read(connection, reply, lambda: reply.is_complete, GREETING_SECONDS)
        except NoConnection as failure:
            if is_new:
                raise NoConnection(failure.reason, reply.output + failure.output) from None
            return None
        if not reply.is_complete:
            raise NoConnection(f"no answer within {format_duration(GREETING_SECONDS)}")
        return reply

    def _read(
        self,
        connection: Connection,
        reply: Reply,
        until: Callable[[], bool],
        seconds: float = math.inf,
    ) -> None:
        deadline = time.monotonic() + seconds
        while not until() and time.monotonic() < deadline:
            self._check()
            connection.read(reply)

    # Talking to the daemon.

    def _ask[R](self, request: Request[R]) -> R:
        with abandoned_when(lambda: bool(self._interruption())):
            return ask(self._command.client, request)

    def _store(self, handle: Handle) -> None:
        expected = duration_of("expected", self._command.expected_seconds)
        detach = api.QueueDetach(self._task.id, self._task.token, str(handle), expected)
        if term := self._command.term:
            with suppress(InvalidArgument):  # A leader of 0.11.0 lacks that parameter.
                self._ask(replace(detach, term=term))
                return
        self._ask(detach)

    def _interruption(self) -> str:
        """Return why this worker has to let go of the task, or ""."""
        command = self._command
        if command._must_stop.is_set() or (command._is_leaving.is_set() and self._may_leave):
            return "the worker was stopped"
        return "" if self._lease.held else "the lease was lost"

    def _check(self) -> None:
        if self._interruption():
            raise _Interrupted

    @property
    def _may_leave(self) -> bool:
        return self._handle is None or self._can_be_taken_over

    # The outcome.

    def _has_never_begun(self, boot: str) -> bool:
        """Tell whether the host has proved that the command has not begun, and never will."""
        assert self._handle is not None
        facts = self._reply.facts
        if "declined" in facts:
            return True
        is_same_boot = bool(boot) and boot == self._handle.boot
        return is_same_boot and {"files", "mark"} <= facts.keys() and "begun" not in facts

    def _finish(self, boot: str) -> object:
        assert self._handle is not None
        facts = self._reply.facts
        code = self._reply.exit_code
        has_rebooted = self._handle.boot not in ("", boot)
        if code is None and has_rebooted:
            return self._unknown(_REBOOTED)
        if code is None:
            return self._unknown(_KILLED if "files" in facts else _NO_FILES)
        result = self._result(code)
        has_lost_files = bool(self._handle.boot) and "files" not in facts
        if has_rebooted or has_lost_files or "spilled" in facts:
            result = result.with_line(_OUTPUT_LOST)
        match facts.get("stop"):
            case "cancel":
                raise self._cancelled(result)
            case "limit":
                result = result.with_line(f"Stopped at the time limit, with exit code {code}.")
                result = replace(result, exit_code=EXIT_TIME_LIMIT)
        return self._command.finish(self._task, result)

    def _cancelled(self, result: CommandResult) -> AttemptFailed:
        reason = f"cancelled, and stopped on its host with exit code {result.exit_code}"
        if self._work and self._work.is_cancelled:
            return self._command.failure(self._task, reason, result, 0)
        return AttemptPostponed(reason, 0)  # The task is with the worker that has stopped it.

    def _result(self, code: int) -> CommandResult:
        output, masked = self._command.secrets.mask(self._reply.output)
        return CommandResult(code, output, self._reply.omitted_bytes, masked=masked)

    def _unknown(self, why: str) -> object:
        result = self._result(EXIT_SSH_FAILED).with_line(why)
        return self._command.finish_unknown(self._task, why, result)

    def _not_begun(self, reason: str, ssh_output: bytes = b"") -> AttemptFailed:
        output, masked = self._command.secrets.mask(ssh_output)
        result = CommandResult(EXIT_NOT_RUN, output, 0, masked=masked)
        command = self._command
        return command.failure(
            self._task, reason + NOT_BEGUN, result, command.retry_after, Ending.NOT_BEGUN
        )

    def _leave(self, reason: str, pause: float, ssh_output: bytes = b"") -> object:
        """Postpone the task for the next worker. If none could take over, give it up as unknown."""
        if not self._may_leave:
            return self._unknown(f"Nobody can watch the command any more: {reason}.")
        if self._handle is not None:
            reason += "; the command is on its host, and its result is collected later"
        output, _ = self._command.secrets.mask(ssh_output)
        self._command.log(self._task, f"postponed: {reason}")
        raise AttemptPostponed(f"{reason}\n{output}".rstrip(), pause)

    def _pause(self) -> float:
        shortest, longest = UNREACHABLE_SECONDS
        if self._work is None or self._work.since is None:
            return shortest
        claimed_at = datetime.fromisoformat(self._task.updated_at)
        age = claimed_at - datetime.fromisoformat(self._work.since)
        return min(max(UNREACHABLE_SHARE * age.total_seconds(), shortest), longest)
