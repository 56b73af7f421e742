"""Recent request ids and their outcomes, so that a retried request gets its first answer again.

Two requests are the same if the caller asked for the same thing. Fields that the leader fills in (a
new session's id and lifetimes) may differ in a retry, and so may a claim's wait and delivery.

Refusals are remembered like other outcomes. Three answers are not final and are not remembered:
`overloaded`, so that a retry is really executed; the empty answer to a claim that keeps waiting;
and `lease_lost` from the key-value store, which must not reach the next leader's service if that
repeats the request.

A request is remembered for an hour, or until its writer's next one if it has a slot (`slots`).

An outcome shares its payloads with the tasks, so it keeps them in memory after the tasks are
removed. They count against the state limit until the last such outcome expires. Under a state
limit, the outcome of a push keeps no payloads, because a retry supplies the same ones. From feature
level 12 on it keeps only numbers (`PushedOutcome`).
"""

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b

from msgspec.structs import astuple, replace

from nefia.state import footprint
from nefia.state.commands import (
    PLAIN_PUSHES,
    ChangeWithHistory,
    ClaimTasks,
    ClaimTasksV4,
    Command,
    PushTasks,
    ReleaseClaim,
    ReleaseDelivery,
)
from nefia.state.limits import (
    MAX_EXPIRIES_PER_APPLY,
    MAX_REQUESTS,
    MAX_REQUESTS_BYTES,
    REQUEST_MEMORY_MS,
    effort,
)
from nefia.state.migrations import entries_format3
from nefia.state.queue.tasks import interned
from nefia.state.records import (
    SEVERAL,
    UNNAMED,
    Denial,
    KvRefusal,
    LeasesOutcome,
    Outcome,
    Refusal,
    Request,
    Slot,
    Task,
    TasksOutcome,
    TaskState,
)
from nefia.state.slots import InSlot, Slots
from nefia.state.tables import NumberedTable, canonical_plain

FINGERPRINT_BYTES = 16
AS_PUSHED = b"="
"""The placeholder for a payload in the outcome of a push. It is not JSON, so no task has it."""


def fingerprint(command: Command, *, as_format3: bool = False) -> bytes:
    """Hash the content of a request, to detect a request id that is reused for another request."""
    if type(command) is ChangeWithHistory and len(command.changes) == 1:
        command = command.changes[0]  # A repeat has nothing to record, and so comes bare.
    content = entries_format3.content(command) if as_format3 else command.content()
    encoded = canonical_plain((command.action, content))
    return blake2b(encoded, digest_size=FINGERPRINT_BYTES).digest()


class RequestCache:
    """The remembered requests in order of arrival, which is also their order of expiry.

    Only the records in `table` and `slots` are replicated. All other attributes are derived.
    `task_of` returns the task with a given number, or None if it was removed.
    """

    def __init__(
        self,
        requests: Iterable[Request],
        task_of: Callable[[int], Task | None] = lambda _: None,
        slots: Iterable[Slot] = (),
    ) -> None:
        self.slots = Slots(slots)
        self.table: NumberedTable[Request] = NumberedTable(enumerate(requests))
        self._numbers = {request.id: n for n, request in enumerate(self.table.snapshot())}
        """The number in `table` of each request id."""
        self._first, self._next = 0, len(self.table)
        """No request has a number below `_first`. `_next` is the next number to assign."""
        self.format3 = False
        """True while an entry of the first release is applied (`entries_format3`)."""
        self.size_bytes = 0
        """The sum of `Request.size_bytes`, for the fixed bound."""
        self._footprint_bytes = 0
        """The bytes that the requests in `table` count against the state limit."""
        self._references: dict[int, int] = {}
        """For each task number, how many remembered outcomes hold that task's payload."""
        self._orphans: set[int] = set()
        """The numbers in `_references` whose tasks were removed."""
        for request in self.table.snapshot():
            self._count(request)
            for task in _sharing(request):
                if task_of(task.number) is None:
                    self.task_removed(task)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._numbers or self.slots.request(request_id) is not None

    @property
    def count(self) -> int:
        """The number of remembered requests, for the fixed bound."""
        return len(self._numbers) + len(self.slots.table.records)

    @property
    def footprint_bytes(self) -> int:
        """The bytes that the requests count against the state limit."""
        return self._footprint_bytes + self.slots.footprint_bytes

    def replaces_one(self, command: Command) -> bool:
        """Return whether the command's request id would take the place of its slot's last one."""
        return isinstance(command, InSlot) and command.slot in self.slots.table.records

    def refusal(self) -> Refusal | None:
        """Return the refusal of a new request id if the fixed bounds leave no room, else None."""
        has_room = self.size_bytes < MAX_REQUESTS_BYTES or self.format3
        if has_room and self.count < MAX_REQUESTS:
            return None
        return Refusal(
            "overloaded",
            f"{self.count} request ids are remembered, whose answers take "
            f"{self.size_bytes} bytes. At most {MAX_REQUESTS} and {MAX_REQUESTS_BYTES} are "
            "allowed.",
        )

    def first_outcome(self, request_id: str, command: Command, now: int) -> Outcome | None:
        """Return the answer to a repeated request id, or None if `command` must be executed."""
        number = self._numbers.get(request_id)
        first = None if number is None else self.table[number]
        if first is None or first.expires_ms <= now:
            first = self.slots.request(request_id)
        if first is None or first.expires_ms <= now:
            return self.slots.refusal(command, now) if isinstance(command, InSlot) else None
        is_same = first.fingerprint == fingerprint(command)
        if is_same or first.fingerprint == fingerprint(command, as_format3=True):
            if isinstance(command, ClaimTasks) and not self.format3 and _is_shared(first, command):
                if isinstance(command, InSlot):
                    self.slots.amend(replace(first, delivery=SEVERAL))
                else:
                    assert number is not None
                    self.table.put(number, replace(first, delivery=SEVERAL), first)
            if type(command) in PLAIN_PUSHES:
                assert isinstance(command, PushTasks)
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
        delivery = command.delivery if isinstance(command, ClaimTasksV4) else UNNAMED
        if isinstance(command, InSlot) and isinstance(outcome, TasksOutcome):
            outcome = LeasesOutcome.of(outcome)
        request = Request(request_id, asked, now + REQUEST_MEMORY_MS, outcome, delivery)
        if isinstance(command, InSlot):
            self.slots.store(Slot(command.slot, command.counter, request))
            return
        number = self._next
        self._next += 1
        self.table.put(number, request, None)
        self._count(request)
        self._numbers[request_id] = number

    def asked_ms(self, request_id: str) -> int:
        """Return when the newest remembered request with this id was applied."""
        number = self._numbers.get(request_id)
        found = (None if number is None else self.table[number], self.slots.request(request_id))
        return max(each.expires_ms for each in found if each) - REQUEST_MEMORY_MS

    def holds_payload(self, number: int) -> bool:
        """Return whether a remembered outcome holds the payload of this task."""
        return number in self._references

    def task_removed(self, task: Task) -> None:
        """Count the task's payload here from now on, if an outcome still holds it."""
        if task.number in self._references and task.number not in self._orphans:
            self._orphans.add(task.number)
            self._footprint_bytes += footprint.of_orphan(task)

    def withdraw(self, release: ReleaseClaim) -> tuple[tuple[int, int], ...]:
        """Forget a claim whose answer no client can have received, and return its leases."""
        number = self._numbers.get(release.claim)
        claim = self.slots.request(release.claim) if number is None else self.table[number]
        if claim is None or claim.delivery is SEVERAL:
            return ()
        if isinstance(release, ReleaseDelivery) and claim.delivery != release.delivery:
            return ()  # Another delivery has leased the tasks, and its client may be at work.
        if number is None:  # A slot stays, to refuse late copies. Its leases end with the release.
            return claim.outcome.leases if isinstance(claim.outcome, LeasesOutcome) else ()
        tasks = claim.outcome.tasks if isinstance(claim.outcome, TasksOutcome) else ()
        if not tasks or any(task.state is not TaskState.LEASED for task in tasks):
            return ()  # The request was not a claim, or it leased nothing.
        self._forget(number)
        return tuple((task.number, task.token) for task in tasks)

    def expire(self, now: int) -> bool:
        """Remove a bounded number of expired requests. Returns True if none are left overdue."""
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
        slot = self.slots.oldest()
        candidates = (oldest, slot.last if slot else None)
        return min((each.expires_ms for each in candidates if each is not None), default=None)

    def _oldest(self) -> Request | None:
        while self._first < self._next:
            oldest = self.table.get(self._first)
            if oldest is not None:
                return oldest
            self._first += 1
        return None

    def _count(self, request: Request) -> None:
        self.size_bytes += request.size_bytes
        self._footprint_bytes += footprint.of_outcome(request.outcome)
        if type(request.outcome) is TasksOutcome:
            for task in request.outcome.tasks:
                if task.payload != AS_PUSHED:
                    self._references[task.number] = self._references.get(task.number, 0) + 1

    def _forget(self, number: int) -> int:
        """Remove a request and return its `size_bytes`."""
        request = self.table.remove(number)
        size_bytes = request.size_bytes
        self.size_bytes -= size_bytes
        self._footprint_bytes -= footprint.of_outcome(request.outcome)
        del self._numbers[request.id]
        for task in _sharing(request):
            remaining = self._references.pop(task.number) - 1
            if remaining:
                self._references[task.number] = remaining
            elif task.number in self._orphans:
                self._orphans.remove(task.number)
                self._footprint_bytes -= footprint.of_orphan(task)
        return size_bytes


def _is_shared(first: Request, retry: ClaimTasks) -> bool:
    """Return True if `retry` may carry the answer to another connection than `first` did.

    A *delivery* names one sending of a claim, on one client connection.

    A node that follows the leader through a failover repeats the claim for the same delivery.
    """
    return not isinstance(retry, ClaimTasksV4) or retry.delivery != first.delivery


def _sharing(request: Request) -> list[Task]:
    """Return the tasks whose payloads the request's outcome holds."""
    outcome = request.outcome
    if type(outcome) is not TasksOutcome:
        return []
    return [task for task in outcome.tasks if task.payload != AS_PUSHED]


def without_payloads(outcome: Outcome) -> Outcome:
    """Return the outcome of a push without the payloads of the tasks that it added."""
    if type(outcome) is not TasksOutcome:
        return outcome
    if outcome.changed == (True,):  # The common case, in a third of the time.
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
    if type(outcome) is Denial:  # Older snapshot formats could not hold it.
        return False
    if isinstance(outcome, KvRefusal) and outcome.code == "lease_lost":
        return False
    if isinstance(outcome, Refusal):
        return outcome.code != "overloaded"
    if isinstance(command, ClaimTasks) and isinstance(outcome, TasksOutcome):
        return bool(outcome.tasks) or not command.wait
    return True


# In a snapshot, an outcome omits the texts that the task itself holds. That is possible because a
# payload never changes while an outcome holds it, and the result of a done task never does.


def without_texts(request: Request, task_of: Callable[[int], Task | None]) -> Request:
    """Return `request` without the payloads and results that the same snapshot has in its tasks.

    `task_of` returns the snapshot's task with a given number.
    """

    def strip(task: Task) -> Task:
        current = task_of(task.number)
        if task.payload == AS_PUSHED or current is None:
            return task
        # The result of a done task changes only when it is cut (`queue.failed`).
        is_shared = task.state is TaskState.DONE and task.result == current.result
        return replace(task, payload=b"", result=b"" if is_shared else task.result)

    return _with_tasks(request, strip)


def with_texts(request: Request, tasks: Mapping[int, Task], orphans: dict[int, bytes]) -> Request:
    """Reverse `without_texts`. A task or field that has not changed is shared, not copied.

    The payload of a removed task is shared too: `orphans` collects these by task number.
    """

    def restore(task: Task) -> Task:
        task, current = interned(task), tasks.get(task.number)
        if current is not None:
            pairs = zip(astuple(task), astuple(current), strict=True)
            task = Task(*[shared if shared == own else own for own, shared in pairs])
        if task.payload == AS_PUSHED:
            return task
        if current is None:
            return replace(task, payload=orphans.setdefault(task.number, task.payload))
        is_shared = task.state is TaskState.DONE and not task.result
        result = current.result if is_shared else task.result
        whole = replace(task, payload=current.payload, result=result)
        return current if whole == current else whole

    return _with_tasks(request, restore)


def _with_tasks(request: Request, change: Callable[[Task], Task]) -> Request:
    outcome = request.outcome
    if not isinstance(outcome, TasksOutcome):
        return request
    tasks = tuple([change(task) for task in outcome.tasks])
    return replace(request, outcome=replace(outcome, tasks=tasks))
