"""What the attempts of `nefia queue work` share, whether they run here or on a host.

An attempt ends with a result that finishes its task, or with an AttemptFailed. Either is logged,
and neither has a secret of the worker's environment.
"""

import os
import sys
import threading
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from nefia.api.queue import Task
from nefia.api.task_facts import Ending
from nefia.base.errors import InvalidArgument
from nefia.base.mask import PATH_VARIABLES, SECRET_NAME, Mask, passwords_in
from nefia.base.system import signal_name
from nefia.cli.output import is_data, json_line, write_data
from nefia.cli.worker.result import CommandResult
from nefia.client.held_tasks import Lease
from nefia.client.reports import AttemptFailed, ShortenableResult
from nefia.guard.commands import environment_for
from nefia.guard.processes import MARK, OWN_VARIABLES
from nefia.guard.sandbox import NO_MAIL

MAX_OUTPUT_BYTES = 15 * 1024
"""How much of the end of the output is stored. It fits into an error too, with its first line."""
TIME_LIMIT_GRACE_SECONDS = 5.0
MAX_NAMED = 5
"""The most processes or variables of one kind that a result names."""

_SET_BY_INTERPRETERS = ("LC_CTYPE", "PWD", "OLDPWD", "SHLVL", "_", "PYTHONUNBUFFERED")
"""Python and a wrapping shell add these to a service's environment, or nefia does for them."""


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
        return masked, first_names(found)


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


@dataclass(frozen=True, kw_only=True)
class Attempts:
    """The settings, which are options of `nefia queue work`. Threads share them."""

    secrets: Secrets
    time_limit: float | None
    retry_on: frozenset[int] | None
    retry_after: float | None
    _is_json: bool = field(default_factory=is_data)
    """Only the main thread can ask for the output format."""
    _must_stop: threading.Event = field(default_factory=threading.Event)
    _printing: threading.Lock = field(default_factory=threading.Lock)

    def run(self, task: Task, lease: Lease) -> object:
        """Return the task's result, or raise AttemptFailed. This is the function of a `Worker`."""
        raise NotImplementedError

    def begin_stop(self) -> None:
        """Return the tasks that need not be waited for. The workers claim no more."""

    def stop_all(self) -> None:
        """End the running attempts, and return their tasks."""
        self._must_stop.set()

    def is_failure(self, code: int) -> bool:
        if code > 0 and self.retry_on is not None:
            return code in self.retry_on
        return code != 0

    def finish(self, task: Task, result: CommandResult) -> object:
        """Judge a command that has ended by itself."""
        code = result.exit_code
        reason = f"exit code {code}" if code >= 0 else f"killed by {signal_name(-code)}"
        self.log(task, reason, result, code if code >= 0 else None)
        if self.is_failure(code):
            raise _failure(reason, result, self.retry_after, Ending.FAILED)
        return _stored(result, Ending.FAILED if code else Ending.SUCCEEDED)

    def finish_unknown(self, task: Task, why: str, result: CommandResult) -> object:
        self.log(task, f"the outcome is unknown. {why}")
        return _stored(result.with_unknown_outcome(result.exit_code), Ending.UNKNOWN)

    def failure(
        self,
        task: Task,
        reason: str,
        result: CommandResult,
        retry_after: float | None,
        ending: Ending = Ending.FAILED,
    ) -> AttemptFailed:
        self.log(task, reason, result)
        return _failure(reason, result, retry_after, ending)

    def log(
        self, task: Task, outcome: str, result: CommandResult | None = None, code: int | None = None
    ) -> None:
        """Log how an attempt has ended. A closed stdout must not cost the task its result."""
        event = {"id": task.id, "host": task.host, "attempt": task.attempt}
        event |= {"exit_code": code, "outcome": outcome}
        host = f" for {task.host}" if task.host else ""
        text = f"Task {task.id}{host}, attempt {task.attempt}: {outcome}"
        leftovers = {"killed": result.killed, "remaining": result.remaining} if result else {}
        for what, names in leftovers.items():
            if names:
                event[what] = names
                text += f"; {what}: {', '.join(names)}"
        with self._printing, suppress(OSError):
            write_data(json_line(event) if self._is_json else text)
            sys.stdout.flush()


def environment_of(task: Task) -> dict[str, str]:
    return {**os.environ, **variables_of(task)}


def variables_of(task: Task) -> dict[str, str]:
    return {
        "NEFIA_TASK_ID": task.id,
        "NEFIA_TASK_QUEUE": task.queue,
        "NEFIA_TASK_HOST": task.host,
        "NEFIA_TASK_KEY": task.key,
        "NEFIA_ATTEMPT": str(task.attempt),
        "NEFIA_TOKEN": str(task.token),
    }


def first_names(names: Sequence[str]) -> tuple[str, ...]:
    more = len(names) - MAX_NAMED
    return (*names[:MAX_NAMED], f"{more} more") if more > 0 else tuple(names)


def _stored(result: CommandResult, ending: Ending) -> ShortenableResult:
    # The state recognizes a failed command's result by its three fields, and then shortens it.
    whole = result.with_notes_as_output() if result.exit_code else result
    short = result.without_output()
    return ShortenableResult(msgspec.to_builtins(whole), msgspec.to_builtins(short), ending)


def _failure(
    reason: str, result: CommandResult, retry_after: float | None, ending: Ending
) -> AttemptFailed:
    short_error = _error(reason, result.without_output())
    return AttemptFailed(_error(reason, result), retry_after, short_error, ending)


def _error(reason: str, result: CommandResult) -> str:
    lines = [reason]
    if result.omitted_bytes:
        lines.append(f"[{result.omitted_bytes} bytes are left out]")
    if output := result.with_notes_as_output().output:
        lines.append(output)
    return "\n".join(lines)
