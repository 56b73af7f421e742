"""Request ids that were used lately, so that a repetition answers as the first did (SPEC 4).

What counts as the same content is what the caller asked for: what the leader added to it (a new
session's id and lifetimes) may differ at the second try, and so may how long a claim would wait.

Refusals are outcomes and remembered like any other, except two that are no outcome yet: a change
refused as `overloaded` is tried again in earnest, and so is a claim that found nothing and is
still waiting.

An outcome shares its payloads with the tasks, so it keeps them in memory when the tasks are
removed. They count against the state limit until the last such outcome is forgotten. Under a state
limit the outcome of a push keeps no payloads: its repetition brings the same ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b

from msgspec.structs import replace

from nefia.state import footprint, format3
from nefia.state.commands import ClaimTasks, Command, PushTasks
from nefia.state.limits import (
    MAX_EXPIRIES_PER_APPLY,
    MAX_REQUESTS,
    MAX_REQUESTS_BYTES,
    REQUEST_MEMORY_MS,
    effort,
)
from nefia.state.queue.tasks import shared
from nefia.state.records import Outcome, Refusal, Request, Task, TasksOutcome, TaskState
from nefia.state.tables import Numbered, canonical_plain

FINGERPRINT_BYTES = 16
AS_PUSHED = b"="
"""Stands for the payload in the remembered outcome of a push. It is no JSON, so no task has it."""


def fingerprint(command: Command, *, as_format3: bool = False) -> bytes:
    content = format3.content(command) if as_format3 else command.content()
    encoded = canonical_plain((command.action, content))
    return blake2b(encoded, digest_size=FINGERPRINT_BYTES).digest()


class RequestCache:
    """The remembered requests by the order of their coming, which is that of their expiry.

    Everything but `table` is derived from it, the numbers in it too. `task_of` gives the task of a
    number, if the state has it.
    """

    def __init__(
        self, requests: Iterable[Request], task_of: Callable[[int], Task | None] = lambda _: None
    ) -> None:
        self.table: Numbered[Request] = Numbered(enumerate(requests))
        self._numbers = {request.id: n for n, request in enumerate(self.table.snapshot())}
        self._first, self._next = 0, len(self.table)
        """No number below the first has a request; the next one is the next to be given."""
        self.format3 = False
        """True while an entry of the first release is applied (see `nefia.state.format3`)."""
        self.size_bytes = 0
        self.footprint_bytes = 0
        """What the requests count against the state limit."""
        self._references: dict[int, int] = {}
        """By the number of a task, how many remembered outcomes have its payload."""
        self._orphans: set[int] = set()
        """Those of these tasks that were removed."""
        for request in self.table.snapshot():
            self._count(request)
            for task in _sharing(request):
                if task_of(task.number) is None:
                    self.task_removed(task)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._numbers

    def refusal(self) -> Refusal | None:
        """The answer to a new request id if the fixed bounds leave no room for it."""
        has_room = self.size_bytes < MAX_REQUESTS_BYTES or self.format3
        if has_room and len(self._numbers) < MAX_REQUESTS:
            return None
        return Refusal(
            "overloaded",
            f"{len(self.table)} request ids are remembered, whose answers take "
            f"{self.size_bytes} bytes. At most {MAX_REQUESTS} and {MAX_REQUESTS_BYTES} are "
            "allowed.",
        )

    def first_outcome(self, request_id: str, command: Command, now: int) -> Outcome | None:
        """What to answer instead of performing `command`, or None if it is to be performed."""
        number = self._numbers.get(request_id)
        first = None if number is None else self.table[number]
        if first is None or first.expires_ms <= now:
            return None
        is_same = first.fingerprint == fingerprint(command)
        if is_same or first.fingerprint == fingerprint(command, as_format3=True):
            if isinstance(command, ClaimTasks) and not (first.repeated or self.format3):
                assert number is not None
                self.table.put(number, replace(first, repeated=True), first)
            if type(command) is PushTasks:
                return _with_payloads(first.outcome, command)
            return first.outcome
        return Refusal(
            "conflict", f'The request id "{request_id}" was used for another request before.'
        )

    def remember(self, request_id: str, command: Command, outcome: Outcome, now: int) -> None:
        if not _is_final(command, outcome):
            return
        expired = self._numbers.get(request_id)
        if expired is not None:
            self._forget(expired)
        asked = fingerprint(command, as_format3=self.format3)
        request = Request(request_id, asked, now + REQUEST_MEMORY_MS, outcome)
        number, self._next = self._next, self._next + 1
        self.table.put(number, request, None)
        self._count(request)
        self._numbers[request_id] = number

    def task_removed(self, task: Task) -> None:
        """From now on its payload counts here, if an outcome has it."""
        if task.number in self._references and task.number not in self._orphans:
            self._orphans.add(task.number)
            self.footprint_bytes += footprint.of_orphan(task)

    def withdraw(self, request_id: str) -> tuple[Task, ...]:
        """What a claim has brought, if nobody else can have heard of it; the claim never was."""
        number = self._numbers.get(request_id)
        claim = None if number is None else self.table[number]
        if number is None or claim is None or claim.repeated:
            return ()
        tasks = claim.outcome.tasks if isinstance(claim.outcome, TasksOutcome) else ()
        if not tasks or any(task.state is not TaskState.LEASED for task in tasks):
            return ()  # it was no claim, or it has found nothing
        self._forget(number)
        return tasks

    def expire(self, now: int) -> bool:
        """Whether nothing is overdue any more."""
        left = MAX_EXPIRIES_PER_APPLY
        while left > 0:
            oldest = self._oldest()
            if oldest is None or oldest.expires_ms > now:
                return True
            size_bytes = self._forget(self._first)
            left -= 1 if self.format3 else effort(size_bytes)
        return False

    @property
    def next_expiry_ms(self) -> int | None:
        oldest = self._oldest()
        return None if oldest is None else oldest.expires_ms

    def _oldest(self) -> Request | None:
        while self._first < self._next:
            oldest = self.table.get(self._first)
            if oldest is not None:
                return oldest
            self._first += 1
        return None

    def _count(self, request: Request) -> None:
        self.size_bytes += request.size_bytes
        self.footprint_bytes += footprint.of_outcome(request.outcome)
        if type(request.outcome) is TasksOutcome:
            for task in request.outcome.tasks:
                if task.payload != AS_PUSHED:
                    self._references[task.number] = self._references.get(task.number, 0) + 1

    def _forget(self, number: int) -> int:
        """The bytes that it took."""
        request = self.table.remove(number)
        size_bytes = request.size_bytes
        self.size_bytes -= size_bytes
        self.footprint_bytes -= footprint.of_outcome(request.outcome)
        del self._numbers[request.id]
        for task in _sharing(request):
            if others := self._references.pop(task.number) - 1:
                self._references[task.number] = others
            elif task.number in self._orphans:
                self._orphans.remove(task.number)
                self.footprint_bytes -= footprint.of_orphan(task)
        return size_bytes


def _sharing(request: Request) -> list[Task]:
    """The tasks whose payloads its outcome has."""
    outcome = request.outcome
    if type(outcome) is not TasksOutcome:
        return []
    return [task for task in outcome.tasks if task.payload != AS_PUSHED]


def without_payloads(outcome: Outcome) -> Outcome:
    """The outcome of a push, without the payloads that the push has brought."""
    if type(outcome) is not TasksOutcome:
        return outcome
    if outcome.changed == (True,):  # the common case, in a third of the time
        return TasksOutcome((replace(outcome.tasks[0], payload=AS_PUSHED),), outcome.changed)
    pushed = zip(outcome.tasks, outcome.changed, strict=True)
    tasks = [replace(task, payload=AS_PUSHED) if added else task for task, added in pushed]
    return TasksOutcome(tuple(tasks), outcome.changed)


def _with_payloads(outcome: Outcome, push: PushTasks) -> Outcome:
    """The inverse of `without_payloads`."""
    if type(outcome) is not TasksOutcome:
        return outcome
    tasks = [
        replace(task, payload=new.payload) if task.payload == AS_PUSHED else task
        for task, new in zip(outcome.tasks, push.tasks, strict=True)
    ]
    return TasksOutcome(tuple(tasks), outcome.changed)


def _is_final(command: Command, outcome: Outcome) -> bool:
    if isinstance(outcome, Refusal):
        return outcome.code != "overloaded"
    if isinstance(command, ClaimTasks) and isinstance(outcome, TasksOutcome):
        return bool(outcome.tasks) or not command.wait
    return True


# In a snapshot, an outcome need not repeat what the task itself holds. A payload never changes,
# and neither does the result of a task that is done.


def without_texts(request: Request, task_of: Callable[[int], Task | None]) -> Request:
    """`request` without payloads and results that the state at the same time has too.

    `task_of` gives the task of a number there.
    """

    def strip(task: Task) -> Task:
        if task.payload == AS_PUSHED or task_of(task.number) is None:
            return task
        result = b"" if task.state is TaskState.DONE else task.result
        return replace(task, payload=b"", result=result)

    return _with_tasks(request, strip)


def with_texts(request: Request, tasks: Mapping[int, Task], orphans: dict[int, bytes]) -> Request:
    """The inverse of `without_texts`; a task that is still as it was is there only once.

    So is the payload of a removed task: `orphans` gathers these, by the task's number.
    """

    def restore(task: Task) -> Task:
        task = shared(task)
        if task.payload == AS_PUSHED:
            return task
        if (current := tasks.get(task.number)) is None:
            return replace(task, payload=orphans.setdefault(task.number, task.payload))
        result = current.result if task.state is TaskState.DONE else task.result
        whole = replace(task, payload=current.payload, result=result)
        return current if whole == current else whole

    return _with_tasks(request, restore)


def _with_tasks(request: Request, change: Callable[[Task], Task]) -> Request:
    outcome = request.outcome
    if not isinstance(outcome, TasksOutcome):
        return request
    tasks = tuple([change(task) for task in outcome.tasks])
    return replace(request, outcome=replace(outcome, tasks=tasks))
