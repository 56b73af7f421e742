"""`nefia queue push --wait`: follows tasks until they have finished, and prints their results."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from nefia.api.queue import OneTask, QueueGet, Task, evicted_success
from nefia.api.task_facts import OUTCOME_UNKNOWN
from nefia.base.errors import EXIT_FAILED, NefiaError, NotFound, OutcomeUnknown, Overloaded
from nefia.base.text import format_instant, listed
from nefia.cli.framework import Setup
from nefia.cli.output import is_data, json_line, line, note, show_data
from nefia.cli.queue.unclaimed import UnclaimedTasks
from nefia.cli.worker.result import CommandResult, has_failed, may_have_succeeded
from nefia.client.admin_client import DEFAULT_TIMEOUT_SECONDS, Answer
from nefia.client.attempts import TRANSIENT
from nefia.client.calls import FIRST_POLL_SECONDS, MAX_POLL_SECONDS

PAUSE_SECONDS_PER_TASK = 0.005
"""Keeps a large batch from taking much of the leader's time."""
PAUSE_SHARE = 0.05
"""The pause between two looks is this part of the wait so far, so a result is never much late."""
MIN_ANSWER_SECONDS = 1.0
"""How long a read may take even if the timeout is nearly over."""


def show_outcome(setup: Setup, task_id: str, began: float) -> int:
    """Wait for one task, print its result, and return the exit code."""
    [answer] = _Follower(setup, [task_id], began).finished()
    _show(answer.result.task, prefix="")
    show_data(answer)
    return 0 if _has_succeeded(answer.result.task) else EXIT_FAILED


def show_outcomes(setup: Setup, ids: Sequence[str], began: float) -> int:
    """Print each result as it comes, with the task's host or id before each line."""
    answers = {}
    failed = []
    for answer in _Follower(setup, ids, began).finished():
        task = answer.result.task
        answers[task.id] = answer.json["task"]
        _show(task, prefix=f"{task.host or task.id}: ")
        if not _has_succeeded(task):
            failed.append(task.host or task.id)
    show_data({"tasks": [answers[each] for each in ids]})
    if failed:
        note(f"{len(failed)} of {len(answers)} tasks did not succeed: {listed(failed)}.")
    return EXIT_FAILED if failed else 0


def _has_succeeded(task: Task) -> bool:
    """A script that waits for a result must not go on without it."""
    return task.state == "done" and not has_failed(task) and not task.error


def _show(task: Task, prefix: str) -> None:
    if task.state != "done":
        cause = f": {task.error.rstrip()}" if task.error else "."
        note(f"{_name(task)} is {task.state}{cause}")
        return
    if task.error:
        note(f"{_name(task)} is done. {task.error}")
        return
    if is_data():
        return
    result = CommandResult.in_task(task)
    if result is None and may_have_succeeded(task):
        note(f"{_name(task)} has an unknown outcome: {task.result}.")
        return
    if result is None:
        line(prefix + json_line(task.result), flush=True)
        return
    if result.omitted_bytes:
        note(f"{_name(task)}: the first {result.omitted_bytes} bytes of output are left out.")
    output = result.output.removesuffix(OUTCOME_UNKNOWN)
    for text in output.removesuffix("\n").split("\n") if output else ():
        line(prefix + text.removesuffix("\r"), flush=True)
    for sentence in result.notes():
        note(f"{_name(task)}: {sentence}")
    if may_have_succeeded(task):
        note(f"{_name(task)} has an unknown outcome, and is not retried. Check the host.")
    elif result.exit_code:
        note(f"{_name(task)} has ended with exit code {result.exit_code}.")


def _name(task: Task) -> str:
    return f"Task {task.id} for {task.host}" if task.host else f"Task {task.id}"


class _Follower:
    """Follows some tasks, until `--timeout` after `began` or else for as long as they take."""

    def __init__(self, setup: Setup, ids: Sequence[str], began: float) -> None:
        self._setup = setup
        self._began = began
        self._deadline = began + (setup.timeout or math.inf)
        self._unfinished = dict.fromkeys(ids, 0)
        """For each task, the last attempt whose failure was shown."""
        self._gone: list[str] = []
        self._is_cut_off = False
        self._waiting_hosts: set[str] = set()
        """The hosts for which it has said that a task waits for an earlier one."""
        self._unclaimed = UnclaimedTasks(setup)

    def finished(self) -> Iterator[Answer[OneTask]]:
        """Yield each task once it has finished. Every error says that the tasks were pushed."""
        try:
            while True:
                yield from self._look()
                if not self._unfinished:
                    self._require_none_gone()
                    return
                remaining = self._deadline - time.monotonic()
                if remaining <= 0:
                    raise OutcomeUnknown(
                        "not every task has finished within --timeout", hint=self._how_to_go_on()
                    )
                pause = PAUSE_SHARE * (time.monotonic() - self._began)
                pause = min(max(pause, FIRST_POLL_SECONDS), MAX_POLL_SECONDS)
                time.sleep(min(pause + PAUSE_SECONDS_PER_TASK * len(self._unfinished), remaining))
        except NefiaError as error:
            error.changed = True
            raise
        except KeyboardInterrupt:
            note(f"\nInterrupted. {self._how_to_go_on()}.")
            raise

    def _look(self) -> Iterator[Answer[OneTask]]:
        waiting = []
        for task_id in list(self._unfinished):
            remaining = max(self._deadline - time.monotonic(), MIN_ANSWER_SECONDS)
            timeout = min(remaining, DEFAULT_TIMEOUT_SECONDS)
            try:
                answer = self._read(task_id, timeout)
            except (*TRANSIENT, Overloaded) as error:
                if not self._is_cut_off:
                    note(f"Still waiting. The tasks cannot be read now: {error.message}")
                self._is_cut_off = True
                return
            except NotFound:  # The results of the other tasks are still of use.
                del self._unfinished[task_id]
                self._gone.append(task_id)
                continue
            self._is_cut_off = False
            task = answer.result.task
            if task.finished_at is not None:
                del self._unfinished[task_id]
                yield answer
            elif not self._explain(answer.result) and task.state == "pending":
                waiting.append(task)
        self._unclaimed.watch(waiting)

    def _explain(self, found: OneTask) -> bool:
        """Say once what holds up an unfinished task. Return False if nothing is known to."""
        task = found.task
        if found.order and (earlier := found.order.waits_for):
            if earlier not in self._unfinished:
                self._show_waiting(task, f"task {earlier} comes first on that host.")
        elif found.detached and found.detached.handle:
            if task.state == "pending":
                self._show_waiting(task, task.error)
        elif task.error and not task.attempt:
            self._show_waiting(task, task.error)
        elif task.error:
            self._show_failed_attempt(task)
        else:
            return False
        return True

    def _read(self, task_id: str, timeout: float) -> Answer[OneTask]:
        try:
            return self._setup.answer(QueueGet(task_id), timeout=timeout)
        except NotFound as error:
            if not error.details.get("has_succeeded"):
                raise
        task = evicted_success(task_id, format_instant(time.time_ns() // 1_000_000))
        return Answer(OneTask(task), {"task": asdict(task)})

    def _require_none_gone(self) -> None:
        if self._gone:
            raise NotFound(
                f"these tasks have gone, and their outcome is no longer kept: {listed(self._gone)}",
                hint="they were pushed, but removed before their results could be read. A "
                "task_retention in nefia.yaml keeps every finished task that long",
                is_gone=True,
            )

    def _show_waiting(self, task: Task, why: str) -> None:
        if task.host not in self._waiting_hosts:
            self._waiting_hosts.add(task.host)
            note(f"{_name(task)} waits: {why}")

    def _show_failed_attempt(self, task: Task) -> None:
        """Say why the wait goes on, since the next attempt can be minutes away."""
        is_running = task.state == "leased"
        failed = task.attempt - 1 if is_running else task.attempt
        if self._unfinished[task.id] != failed:
            self._unfinished[task.id] = failed
            then = "is running again" if is_running else f"will be retried at {task.run_at}"
            note(
                f"{_name(task)} has failed in attempt {failed} of {task.max_attempts}, and "
                f"{then}: {task.error.rstrip()}"
            )

    def _how_to_go_on(self) -> str:
        return (
            f"These tasks stay in the queue: {listed(list(self._unfinished))}. Use "
            "`nefia queue show ID` or `nefia queue cancel ID`"
        )
