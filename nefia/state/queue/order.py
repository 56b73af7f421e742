"""Hands out a host's tasks one at a time, and in the order of their pushes.

A host is down for a moment, so "install v1" waits for a retry. If "install v2" ran meanwhile, the
retry would overwrite it. So the unfinished tasks of one queue and host stand in a *line*, and a
`ClaimInOrder` takes only the first of a line, and only while no task of that line is leased.
Priority decides between the lines.

A task's *place* is the time at which it first became due, and then its number. It keeps that place
through failed attempts and through a retry in bulk. A retry by id puts a finished task at the end.
A finished task is *overtaken* once a task with a later place has run, or may have run.

The tasks of 0.10.0 ran in any order, and do not say whether their worker used `--ssh`. So when the
feature level rises, each host counts as ordered until its next claim tells, and its tasks show
which has run last. One that still waits for a retry may be overtaken already, and is then given up.

The lines are kept for all queues, since the first `ClaimInOrder` could not build them in bounded
time. Other claims ignore them. Only `hosts` and `places` are replicated. They count nothing against
the state's limit, because they fit into what a host's index and an unsuccessful task count.
"""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TypeAlias

from attrs import define, field, frozen
from sortedcontainers import SortedList

from nefia.api.task_facts import Ending
from nefia.state.commands import NO_HOST, OWN_QUEUE_PREFIX
from nefia.state.queue import index as stage
from nefia.state.queue.facts import ending_of
from nefia.state.queue.index import ANY, NUMBER_BITS, TaskIndex, Timer, timer_ms, timer_number
from nefia.state.records import CANCELLED, DONE, LEASED, PENDING, HostOrder, Task, TaskPlace
from nefia.state.tables import NumberedTable, Table

Rank: TypeAlias = tuple[int, int]
"""A task's negated priority and its number. The smallest rank is claimed first."""

MAX_READ_FAILURES = 64
"""When a host's order begins, so many of its newest dead tasks are read, and as many cancelled."""


@frozen
class HeldUp:
    """A task that waits for a retry, while later tasks of its host are due."""

    task: Task
    waiting: int
    """How many tasks are due behind it."""


@define
class _Line:
    places: SortedList[Timer] = field(factory=SortedList)
    offered: Rank | None = None
    """The rank of the first task, if a claim may take it now."""


class HostOrders:
    """The lines of all queues. Each method expects `table` and `index` to be up to date."""

    def __init__(self, table: NumberedTable[Task], index: TaskIndex) -> None:
        self.hosts: Table[tuple[str, str], HostOrder] = Table()
        self.places: Table[int, TaskPlace] = Table()
        self._table = table
        self._index = index
        self._lines: dict[tuple[str, str], _Line] = {}
        """By queue and host. No line is empty."""
        self._offered: dict[str, SortedList[Rank]] = {}
        """The tasks that a claim may take now, for each queue that has any."""
        self._held_up: set[tuple[str, str]] = set()
        """The queue and host of each line that waits for the retry of its first task."""

    # Reading.

    def next_to_claim(self, queue: str, hosts: Iterable[str]) -> int | None:
        """Return the number of the task to claim. `hosts` is as in `ClaimTasks`."""
        ranks: list[Rank] = []
        for host in hosts:
            ranks += self._offered_for(queue, host)[:1]
            if host in (ANY, NO_HOST) and (ready := self._index.bucket(queue, NO_HOST).ready):
                ranks.append(ready.oldest())
        return min(ranks)[1] if ranks else None

    def claimable(self, queue: str, host: str) -> int:
        """Return how many tasks a claim with this host filter could take."""
        count = len(self._offered_for(queue, host))
        if host in (ANY, NO_HOST):
            count += len(self._index.bucket(queue, NO_HOST).ready)
        return count

    def _offered_for(self, queue: str, host: str) -> Sequence[Rank]:
        if host == ANY:
            return self._offered.get(queue, ())
        line = self._lines.get((queue, host))
        return (line.offered,) if line and line.offered else ()

    def is_ordered(self, task: Task) -> bool:
        """Tell whether the last claim for the task's queue and host was a `ClaimInOrder`.

        A claim from below feature level 12 counts as one (see `begin`).
        """
        return (task.queue, task.host) in self.hosts.records

    def is_held_up(self, queue: str, host: str) -> bool:
        return (queue, host) in self._held_up

    def held_up(self) -> list[HeldUp]:
        """Return the retries that hold up their hosts, sorted by queue and host."""
        return [
            HeldUp(self._first(self._lines[name]), len(self._index.bucket(*name).ready))
            for name in sorted(self._held_up)
        ]

    def waits_for(self, task: Task) -> int | None:
        """Return the number of the task that has the turn, if `task` waits behind it."""
        if task.state is not PENDING or not self.is_ordered(task):
            return None
        leased = self._index.bucket(task.queue, task.host).at(stage.LEASED)
        ahead = leased.first() if leased else self._first(self._lines[task.queue, task.host]).number
        return None if ahead == task.number else ahead

    def overtaken_by(self, task: Task) -> int | None:
        """Return the number of a later task that a retry of this finished task could undo.

        A done task runs again only as a new task at the end. So any task that is due counts too.
        """
        name = task.queue, task.host
        order = self.hosts.records.get(name)
        if order is None or not task.is_finished:
            return None
        bucket = self._index.bucket(*name)
        begun = [_timer(order.ran_ms, order.ran_task)]
        if leased := bucket.at(stage.LEASED):
            begun.append(self._place(self._table[leased.last()]))
        latest = max(begun)
        if latest > self._place(task) and timer_number(latest) != task.number:
            return timer_number(latest)
        if task.state is DONE and name in self._lines:
            first = self._first(self._lines[name])
            if first.token or bucket.ready:
                return first.number
        return None

    def too_late_after(self, task: Task) -> int | None:
        """Return the number of a later task that the next attempt of this waiting task could undo.

        That happens only if the two were claimed without an order.
        """
        if not task.attempt or not _has_line(task):
            return None
        order = self.hosts.records.get((task.queue, task.host)) or self._derived(
            task.queue, task.host
        )
        is_later = _timer(order.ran_ms, order.ran_task) > self._place(task)
        return order.ran_task if is_later and order.ran_task != task.number else None

    def _derived(self, queue: str, host: str) -> HostOrder:
        """Return the order that follows from the finished tasks of a host that has had none.

        An unfinished task does not count, since it will run after the earlier ones in any case.
        """
        bucket = self._index.bucket(queue, host)
        ran = [self._table[it] for it in islice(reversed(bucket.at(stage.DONE)), 1)]
        for numbers in (bucket.at(stage.DEAD), bucket.at(stage.CANCELLED)):
            failed = (self._table[it] for it in islice(reversed(numbers), MAX_READ_FAILURES))
            ran += islice((it for it in failed if it.attempt and _has_begun(it)), 1)
        latest = max(map(self._place, ran), default=0)
        return HostOrder(queue, host, timer_ms(latest), timer_number(latest))

    def place_ms(self, task: Task) -> int:
        """Return when the task has taken its place, or will take it."""
        if place := self.places.records.get(task.number):
            return place.time_ms
        return task.created_ms if task.attempt else task.run_at_ms  # A failure moves `run_at_ms`.

    def _place(self, task: Task) -> Timer:
        return _timer(self.place_ms(task), task.number)

    def _first(self, line: _Line) -> Task:
        return self._table[timer_number(line.places[0])]

    # Following the queue.

    def add(self, tasks: Iterable[Task]) -> None:
        """Line up tasks that were pushed or loaded."""
        waiting = [it for it in tasks if it.host and _has_line(it) and not it.is_finished]
        for task in waiting:
            self._enter(task)
        for queue, host in dict.fromkeys((task.queue, task.host) for task in waiting):
            self._review(queue, host)

    def load(self, record: HostOrder | TaskPlace) -> None:
        """Add a record of a snapshot, after the tasks. One that belongs to no task is dropped."""
        if isinstance(record, TaskPlace):
            if task := self._table.get(record.number):
                self.move(task, record.time_ms)
        elif not self._index.bucket(record.queue, record.host).is_empty:
            self.hosts.put((record.queue, record.host), record)
            self._review(record.queue, record.host)

    def begin(self) -> None:
        """Give each host its order, when the level rises to 12, or a restore brings no order."""
        for queue, host in self._index.hosts():
            if not queue.startswith(OWN_QUEUE_PREFIX):
                self.hosts.put((queue, host), self._derived(queue, host))
                self._review(queue, host)

    def note_claim(self, task: Task, is_in_order: bool) -> None:
        """Call this before a task with a host is leased."""
        name = task.queue, task.host
        if not is_in_order:
            if self.is_ordered(task):
                self.hosts.remove(name)
            return
        if not self.is_ordered(task):
            self.hosts.put(name, self._derived(*name))
        if self.place_ms(task) != task.created_ms:
            self.move(task, self.place_ms(task))

    def note_begun(self, task: Task) -> None:
        """Follow a detached task's start, since its attempt may never be reported."""
        if self.is_ordered(task):
            self._note_run(task)

    def replace(self, old: Task, new: Task) -> None:
        """Follow the change of a task that has a host."""
        if not _has_line(new):
            return
        if not old.is_finished:
            self._leave(old)
        if not new.is_finished:
            self._enter(new)
        if self.is_ordered(new) and _may_have_run(old, new):
            self._note_run(new)
        if new.state is DONE:
            self._forget_place(new)
        self._review(new.queue, new.host)

    def promote(self, task: Task) -> None:
        """Follow the end of the delay of a task that has a host."""
        self._review(task.queue, task.host)

    def move(self, task: Task, time_ms: int | None) -> None:
        """Give a task this place. With None, its own times say where it stands."""
        if not _has_line(task):
            return
        if not task.is_finished:
            self._leave(task)
        if time_ms is None:
            self._forget_place(task)
        else:
            self.places.put(task.number, TaskPlace(task.number, time_ms))
        if not task.is_finished:
            self._enter(task)
        self._review(task.queue, task.host)

    def remove(self, task: Task) -> None:
        """Forget a task with a host. The host's record goes with its last task."""
        if not _has_line(task):
            return
        if not task.is_finished:
            self._leave(task)
        self._forget_place(task)
        if self.is_ordered(task) and self._index.bucket(task.queue, task.host).is_empty:
            self.hosts.remove((task.queue, task.host))
        self._review(task.queue, task.host)

    def _enter(self, task: Task) -> None:
        name = task.queue, task.host
        if name not in self._lines:
            self._lines[name] = _Line()
        self._lines[name].places.add(self._place(task))

    def _leave(self, task: Task) -> None:
        self._lines[task.queue, task.host].places.remove(self._place(task))

    def _forget_place(self, task: Task) -> None:
        if task.number in self.places.records:
            self.places.remove(task.number)

    def _note_run(self, task: Task) -> None:
        name = task.queue, task.host
        order = self.hosts.records[name]
        place = self._place(task)
        if place > _timer(order.ran_ms, order.ran_task):
            self.hosts.put(name, HostOrder(*name, timer_ms(place), task.number))

    def _review(self, queue: str, host: str) -> None:
        """Work out again whether a line offers its first task, or is held up by it."""
        name = queue, host
        line = self._lines.get(name)
        if line is None:
            return
        self._withdraw(queue, line)
        self._held_up.discard(name)
        if not line.places:
            del self._lines[name]
            return
        bucket = self._index.bucket(queue, host)
        if bucket.at(stage.LEASED):
            return
        first = self._first(line)
        if self._index.stage_of(first) == stage.READY:
            self._offer(line, first)
        elif first.token and bucket.ready and self.is_ordered(first):
            self._held_up.add(name)

    def _offer(self, line: _Line, first: Task) -> None:
        line.offered = (-first.priority, first.number)
        if first.queue not in self._offered:
            self._offered[first.queue] = SortedList()
        self._offered[first.queue].add(line.offered)
        self._index.offers[first.queue, first.host] = None

    def _withdraw(self, queue: str, line: _Line) -> None:
        if line.offered:
            self._offered[queue].remove(line.offered)
            line.offered = None
            if not self._offered[queue]:
                del self._offered[queue]


def _timer(time_ms: int, number: int) -> Timer:
    return (time_ms << NUMBER_BITS) + number


def _has_line(task: Task) -> bool:
    """The hosts in nefia's own queues are the names of actions."""
    return bool(task.host) and not task.queue.startswith(OWN_QUEUE_PREFIX)


def _may_have_run(old: Task, new: Task) -> bool:
    """Tell whether this change ends an attempt whose command may have reached its host."""
    if new.state is DONE:
        return True
    if old.state is not LEASED or new.state is LEASED:
        return False
    if new.attempt < old.attempt:  # The worker has returned or postponed it.
        return False
    # A cancellation keeps the ending of the attempt before.
    return new.state is CANCELLED or _has_begun(new)


def _has_begun(task: Task) -> bool:
    return ending_of(task) is not Ending.NOT_BEGUN
