"""What a worker reports about a task, and what it sends instead if the daemon refuses that.

Finished work is acknowledged in any case. A result that is not JSON or is too large is sent as
text, with an error that says so. An error that does not fit into the state is replaced by its short
form, and below feature level 12 so is a result.
"""

import json
import logging
from dataclasses import dataclass

from msgspec.structs import replace

from nefia.api.queue import Report, Task
from nefia.api.task_facts import DROPPED, Ending
from nefia.api.values import Json
from nefia.base.errors import InvalidArgument, NefiaError
from nefia.client.calls import duration_of
from nefia.client.task_text import result_text, shortened_error

SHORTEN_AFTER_SECONDS = 0.5
"""Allows a few retries before a short form is stored, in case the leader was only busy."""
ERROR_DROPPED = "the error was dropped, since the state was full"

_log = logging.getLogger("nefia.worker")


class AttemptFailed(Exception):
    """Fails an attempt with exactly this error. `retry_after` is that of `Client.fail`.

    `short_error` is stored instead if the state has no room for the error.
    """

    def __init__(
        self,
        error: str,
        retry_after: float | None = None,
        short_error: str = "",
        ending: Ending = Ending.FAILED,
    ) -> None:
        super().__init__(error)
        self.error = error
        self.retry_after = retry_after
        self.short_error = short_error
        self.ending = ending


class AttemptPostponed(AttemptFailed):
    """Returns a task that cannot begin yet, for `retry_after` seconds. It loses no attempt."""


@dataclass(frozen=True)
class ShortenableResult:
    """A result of `do`, with its ending, and a short form for a state that has no room for it."""

    whole: object
    short: object
    ending: Ending = Ending.SUCCEEDED


@dataclass
class Outcome:
    """The report on a task, with its short form if the worker's function has given one."""

    report: Report
    short: Report | None = None

    @classmethod
    def done(cls, task: Task, result: object) -> Outcome:
        if isinstance(result, ShortenableResult):
            ending = result.ending
            return cls(_done(task, result.whole, ending), _done(task, result.short, ending))
        if result is None:  # It can only mean success, and the report stays as short as possible.
            return cls(Report(task.id, task.token))
        return cls(_done(task, result, Ending.SUCCEEDED))

    @classmethod
    def failed(cls, task: Task, failure: AttemptFailed) -> Outcome:
        report = Report(task.id, task.token, "failed", error=shortened_error(failure.error))
        if failure.retry_after is not None:
            report.retry_after = duration_of("retry_after", failure.retry_after)
        if isinstance(failure, AttemptPostponed):
            report.outcome = "returned"
        else:
            report = replace(report, ending=failure.ending.value)
        short = replace(report, error=failure.short_error) if failure.short_error else None
        return cls(report, short)

    @classmethod
    def returned(cls, task: Task) -> Outcome:
        return cls(Report(task.id, task.token, "returned"))

    def shortened(self) -> Outcome:
        """Return what is sent if the state has no room for this report."""
        report = self.report
        if report.outcome == "done":
            _log.warning("the result of task %s is cut, since the state is full", report.id)
            return Outcome(self.short or replace(report, result=Json.of(DROPPED)))
        _log.warning(
            "the error of task %s is dropped, since the state is full: %s", report.id, report.error
        )
        return Outcome(self.short or replace(report, error=ERROR_DROPPED))

    def as_text(self, refusal: NefiaError) -> Outcome:
        """Return what is sent if the daemon takes this result for invalid or too large."""
        result = json.loads(self.report.result.text)
        return Outcome(_with_substitute(self.report, result, refusal), self.short)


def _done(task: Task, result: object, ending: Ending) -> Report:
    try:
        return Report(task.id, task.token, result=Json.of(result), ending=ending.value)
    except InvalidArgument as refusal:
        return _with_substitute(Report(task.id, task.token), result, refusal)


def _with_substitute(report: Report, result: object, refusal: NefiaError) -> Report:
    _log.warning("the result of task %s is not stored, only its repr: %s", report.id, refusal)
    error = shortened_error(f"Its result is not stored, only the repr of that: {refusal.message}")
    return replace(report, result=Json.of(result_text(result)), error=error)
