"""The task queue. `Queue` holds the tasks and all that is known about them.

`pushes`, `claims`, `attempts`, `manage`, `expiry` and `transitions` change it. A task changes state
as follows:

| from               | by                               | to                            |
|--------------------|----------------------------------|-------------------------------|
|                    | push                             | pending                       |
| pending            | claim, when it is ready          | leased                        |
| leased             | extend                           | leased                        |
| leased             | ack                              | done                          |
| leased             | fail, or the lease runs out      | pending; dead at max_attempts |
| leased             | release of a task never begun    | pending, with an attempt less |
| leased             | postponement, with a delay       | pending, with an attempt less |
| pending, dead      | a late ack in an exchange        | done                          |
| pending            | claim, when it is overtaken      | dead                          |
| pending, leased    | cancel                           | cancelled                     |
| pending            | retry, between two attempts      | pending, and ready at once    |
| dead, cancelled    | retry                            | pending, with attempt 0       |
| done, dead, canc.  | the end of its retention         | removed                       |
| done               | eviction, if it has succeeded    | removed                       |
| all but leased     | remove                           | removed                       |

A *detached* task, whose work goes on without its worker, differs in some of these (`detached`).

From feature level 11 on, a dead task outlasts its retention until its work is done (`dead`). From
level 12 on, a successful task may go before its retention ends (`finished`).

A task is ready when it is pending and its `run_at_ms` has come. A claim takes the ready task with
the highest priority, and among those the oldest: the one with the smallest number, whenever it
became ready. If a claim covers several queues, those with that priority are served in turn, so that
a flooded queue starves no other. A `ClaimInOrder` takes a host's tasks one at a time (`order`).

The queue of a service's `schedule` is *reserved* for its runs. It takes no other task, which the
job would finish unread. A claim on all queues leaves it out, since that worker cannot do the job.
Unless its `Schedule` repeats failures, a run that fails is dead at once, as under cron. A run that
is interrupted is tried again, but is cancelled once a newer run has finished.

A key names one task of its queue until `KEY_MEMORY_MS` after that task has finished. A push with a
key in use returns the existing task unchanged. So a task with a key is kept at least that long,
or else its key is (`keys`). If it is kept longer it loses its key, and it cannot be retried while
another task has that key. For the task of a period, these times count from the period's end if that
is later. A queue may choose a shorter time for the keys of its plain pushes (`KeyLifetime`).

From feature level 11 on, a client's push is refused if its key stands for another task (`keys`).
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from sys import intern
from typing import Any, TypeAlias

from msgspec.structs import replace

from nefia.api.queue import key_of_copy
from nefia.api.task_facts import (
    Ending,
)
from nefia.state import footprint
from nefia.state.limits import (
    KEY_MEMORY_MS,
    MAX_NAMED_BYTES,
    MAX_SWEPT_TASKS,
    MAX_TASKS_BYTES,
)
from nefia.state.queue import keys
from nefia.state.queue.dead import DeadTasks
from nefia.state.queue.detached import (
    DetachedTasks,
)
from nefia.state.queue.facts import has_failed
from nefia.state.queue.failed import FailedTasks
from nefia.state.queue.finished import FinishedTasks
from nefia.state.queue.index import (
    DELAYED,
    READY,
    TaskIndex,
)
from nefia.state.queue.order import HostOrders
from nefia.state.queue.streaks import Streaks
from nefia.state.queue.successes import Successes
from nefia.state.records import (
    DEAD,
    DONE,
    LEASED,
    PENDING,
    AboutTasks,
    Counters,
    DeadTaskFate,
    DeadTaskKeeping,
    Detached,
    HostOrder,
    KeyLifetime,
    Period,
    QueueLevel,
    QueueSetting,
    QueueStats,
    Record,
    RedoneTask,
    Refusal,
    Schedule,
    SpentKey,
    SpentKeyBlock,
    SuccessBlock,
    Task,
    TaskPlace,
    TaskRetention,
    TasksOutcome,
    TaskState,
)
from nefia.state.tables import NumberedTable, SortedTable, Table, hash_sum, page_of
from nefia.state.validation import task_number

SideTable: TypeAlias = Table[Any, Any] | SortedTable[Any]

UNFINISHED = (LEASED, PENDING)
NAMED_TASKS_TOO_LARGE = Refusal(
    "too_large", f"These tasks take more than {MAX_NAMED_BYTES} bytes together; name fewer at once."
)


@lru_cache(maxsize=256)
def _interned_ms(time_ms: int) -> int:
    """Return the object that a recent call got for this time."""
    return time_ms


def interned(task: Task) -> Task:
    """Return a decoded task that shares its names and times with others, as an applied one does.

    All changes of an entry have one time. Copies of it would add a fifth to a small task.
    """
    return replace(
        task,
        queue=intern(task.queue),
        host=intern(task.host),
        worker=intern(task.worker),
        schedule=task.schedule and intern(task.schedule),
        run_at_ms=_interned_ms(task.run_at_ms),
        created_ms=_interned_ms(task.created_ms),
        updated_ms=_interned_ms(task.updated_ms),
        finished_ms=_interned_ms(task.finished_ms),
        key_lifetime_ms=task.key_lifetime_ms and _interned_ms(task.key_lifetime_ms),
    )


def lease_refusal(task: Task, task_id: str, token: int, now: int) -> Refusal | None:
    if token != task.token or not task.lease_expires_ms:
        return Refusal(
            "conflict", f"Token {token} is not, or no longer, the one of task {task_id}."
        )
    if task.lease_expires_ms <= now or task.state is not LEASED:
        return Refusal("lease_lost", f"The lease of task {task_id} has expired.")
    return None


def as_finished(
    task: Task, state: TaskState, now: int, result: bytes, error: str, ending: Ending | None = None
) -> Task:
    """Without an `ending`, the task keeps that of its last attempt."""
    return replace(
        task,
        state=state,
        lease_expires_ms=0,
        result=result,
        error=error,
        updated_ms=now,
        finished_ms=now,
        ending=task.ending if ending is None else ending,
    )


class Queue:
    """All tasks and their index. `now` is always the time of the state.

    `settings` and `records` are replicated, and so are the values that `Counters` holds. The rest
    is derived.
    """

    def __init__(self, counters: Counters, of: Mapping[type[Record], Sequence[Any]]) -> None:
        """`of` has the records of a snapshot, by class."""
        tasks = of.get(Task, ())
        self.table: NumberedTable[Task] = NumberedTable((task.number, task) for task in tasks)
        self.last_task = counters.last_task
        self.last_token = counters.last_token
        self.retention_ms = counters.task_retention_ms
        ready_before = (counters.ready_before_ms, counters.ready_before_task)
        self.index = TaskIndex(tasks, ready_before, of.get(Period, ()))
        self.order = HostOrders(self.table, self.index)
        self.order.add(tasks)
        self.detached = DetachedTasks()
        self.dead = DeadTasks()
        self.level: QueueLevel | None = next(iter(of.get(QueueLevel, ())), None)
        """None below feature level 13."""
        self.failed = FailedTasks(self.table, is_level_13=self.level is not None)
        self._add_failed(tasks)
        self.finished = FinishedTasks(self.table, self.index.periods)
        self.finished.load(tasks)
        self.spent = keys.SpentKeys()
        self.successes = Successes()
        self.passing_bytes = sum(map(footprint.of_passing, tasks))
        """What the leased tasks count, and the errors of those that wait (`reserves`)."""
        self.key_lifetimes: Table[str, KeyLifetime] = Table()
        self.streaks = Streaks()
        self.retention: TaskRetention | None = next(iter(of.get(TaskRetention, ())), None)
        """None below feature level 12, where finished tasks have no share of the limit."""
        self.changes = 0
        """Counts the changes of tasks, until `Machine.take_work`."""
        self.keeping: DeadTaskKeeping | None = next(iter(of.get(DeadTaskKeeping, ())), None)
        """None below feature level 11, where the retention removes dead tasks too."""
        self.limit_bytes = MAX_TASKS_BYTES
        """The state's limit, if it has one."""
        self.making_good_left = MAX_SWEPT_TASKS
        """The `effort` that this entry may still spend on it. Later successes do the rest."""
        self.pushed: list[Task] = []
        """Pushed tasks that are not yet in the table and the index (see `flush`)."""
        self.format3 = False
        """True while an entry of the first release is applied (`entries_format3`)."""
        self.removed: Callable[[Task], None] = lambda task: None
        """Called with each task that is removed."""
        self.is_payload_remembered: Callable[[int], bool] = lambda number: False
        """Tells whether the stored answer to a request holds the payload of this task."""
        self.reserved: Callable[[], Mapping[str, Schedule]] = dict
        """Returns the services' schedules by queue (`state.cluster.schedules`)."""
        for kind, (_, load) in self._side_tables().items():
            for record in of.get(kind, ()):
                load(record)

    # The replicated records.

    def _side_tables(self) -> dict[type[Record], tuple[SideTable, Callable[[Any], None]]]:
        """Return the table of each class of `AboutTasks`, and the function that loads a record."""
        return {
            DeadTaskFate: (self.dead.fates, self.set_fate),
            HostOrder: (self.order.hosts, self.order.load),
            TaskPlace: (self.order.places, self.order.load),
            Detached: (self.detached.table, self._load_detached),
            RedoneTask: (self.failed.redone, self.failed.load),
            SuccessBlock: (self.successes.blocks, self.successes.store),
            KeyLifetime: (self.key_lifetimes, self._store_key_lifetime),
            SpentKeyBlock: (self.spent.packed.table, self.spent.packed.store),
            SpentKey: (self.spent.single.table, self.spent.single.store),
        }

    def _load_detached(self, record: Detached) -> None:
        self.detached.load(record, self.table.get(record.number))

    def _store_key_lifetime(self, record: KeyLifetime) -> None:
        self.key_lifetimes.put(record.queue, record)

    def load(self, record: AboutTasks) -> None:
        """Add a restored record, after the tasks."""
        _, load = self._side_tables()[type(record)]
        load(record)

    @property
    def settings(self) -> list[QueueSetting]:
        return [each for each in (self.keeping, self.retention, self.level) if each is not None]

    def digest(self) -> int:
        tables = [self.table, self.index.periods, *(it for it, _ in self._side_tables().values())]
        return sum(it.digest() for it in tables) + sum(hash_sum([it]) for it in self.settings)

    def records(self) -> dict[type[Record], Iterable[Record]]:
        """Return all records but the `settings`, by class. Later changes do not affect them."""
        side_tables = {kind: table.snapshot() for kind, (table, _) in self._side_tables().items()}
        return {Period: self.index.periods.snapshot(), Task: self.table.snapshot(), **side_tables}

    def insert(self, tasks: Sequence[Task], periods: Sequence[Period] = ()) -> None:
        """Add restored tasks whose numbers are not in use."""
        for period in periods:
            self.index.periods.put(period.number, period)
        tasks = [interned(task) for task in tasks]
        for task in tasks:
            self.table.put(task.number, task, None)
        self.index.insert(tasks)
        self.order.add(tasks)
        self._add_failed(tasks)
        self.finished.load(tasks)
        self.passing_bytes += sum(map(footprint.of_passing, tasks))

    def _add_failed(self, tasks: Sequence[Task]) -> None:
        for task in tasks:
            self.failed.add(task)
            if task.state is DEAD:
                self.dead.add(task)

    def set_fate(self, fate: DeadTaskFate) -> None:
        """Mark an outstanding task that has no fate yet."""
        task = self.table[fate.number]
        self.dead.set_fate(task, fate)
        if not fate.is_made_good:
            self.index.keep(task)

    def stated(self, ending: Ending) -> Ending | None:
        """Return what a task stores for an ending, which below feature level 13 is nothing."""
        return None if self.level is None else ending

    def end_entry(self) -> None:
        self.flush()
        self.making_good_left = MAX_SWEPT_TASKS

    @property
    def has_safe_defaults(self) -> bool:
        """True from feature level 11 on."""
        return self.keeping is not None

    @property
    def footprint_bytes(self) -> int:
        """The bytes that the tasks count against the state limit. Call `flush` first."""
        index = self.index
        periods_bytes = footprint.PERIOD_BYTES * len(index.periods.records)
        tasks_bytes = footprint.of_tasks(
            len(self.table), self.unfinished, index.content_bytes, index.buckets
        )
        if self.has_safe_defaults:
            tasks_bytes -= index.shared_bytes
        if self.retention is not None:
            tasks_bytes += self._remains_bytes
        return periods_bytes + tasks_bytes

    @property
    def finished_bytes(self) -> int:
        """The part of `footprint_bytes` that finished tasks and their keys take."""
        return self.finished.size_bytes + self._remains_bytes

    @property
    def _remains_bytes(self) -> int:
        """What evicted tasks can leave behind: keys, outcomes, marks and nearly empty blocks."""
        return (
            self.spent.footprint_bytes
            + self.successes.footprint_bytes
            + footprint.REDONE_BYTES * len(self.failed.redone.records)
            + footprint.TABLE_BLOCK_BYTES * self.table.blocks
        )

    @property
    def unfinished(self) -> int:
        """The number of pending and leased tasks. Call `flush` first."""
        index = self.index
        finished = len(index.finished[False]) + len(index.finished[True]) + len(index.kept)
        return len(self.table) - finished

    def bytes_of(self, queue: str) -> int:
        """Return roughly what one queue's tasks and keys count. Call `flush` first."""
        return self.index.queue_bytes.get(queue, 0) + self.spent.bytes_of(queue)

    # Pushed tasks and their keys.

    def flush(self) -> None:
        """Move pushed tasks into the table and the index. Doing so in a batch halves the cost."""
        if self.pushed:
            self.table.extend(self.pushed[0].number, self.pushed)
            self.index.add(self.pushed)
            self.changes += len(self.pushed)
            self.order.add(self.pushed)
            self.pushed = []

    def holder(self, queue: str, key: str, now: int) -> keys.Holder | None:
        """Return what holds this key, if anything."""
        number = self.index.by_key.get((queue, key))
        if number is not None:
            self.flush()
            task = self.table[number]
            if not task.is_finished or self.key_expiry_ms(task) > now:
                return task
        return self.spent.find(queue, key, now)

    def key_expiry_ms(self, finished: Task) -> int:
        return self.index.retained_from_ms(finished) + (finished.key_lifetime_ms or KEY_MEMORY_MS)

    @property
    def leases(self) -> int:
        """The number of leased tasks, without those of nefia's own queues."""
        return self.index.everything.count(LEASED)

    # Eviction.

    @property
    def may_evict(self) -> bool:
        return self.retention is not None and self.retention.is_upper_bound

    @property
    def spare_from_ms(self) -> float:
        """The time from which any task can be evicted. It is infinite if none will be."""
        return self.finished.spare_from_ms if self.may_evict else math.inf

    # Reading.

    def find(self, task_id: str) -> Task | Refusal:
        number = task_number(task_id)
        task = None if number is None else self.table.get(number)
        return task or Refusal("not_found", f"There is no task {task_id}.")

    def retried_as(self, task: Task, now: int) -> int | None:
        """See `Machine.retried_as`."""
        if task.state is not DONE or not has_failed(task):
            return None
        key = key_of_copy(task.key, task.id)
        spent = self.spent.find(task.queue, key, now)
        number = spent.number if spent else self.index.by_key.get((task.queue, key), 0)
        return number if number > task.number else None  # Anybody may push with such a key.

    def page(
        self, queue: str, state: TaskState | None, host: str, limit: int, after: int
    ) -> tuple[tuple[Task, ...], str | None]:
        """See `Machine.list_tasks`. `after` is the number of the previous page's last task."""
        numbers = self.index.numbers_after(after, queue, state, host)
        page, more = page_of((self.table[number] for number in numbers), limit)
        return page, page[-1].id if more else None

    def stats(self, queue: str) -> QueueStats:
        bucket = self.index.bucket(queue, "")
        ready = bucket.at(READY)
        delayed = bucket.at(DELAYED)
        oldest = [stage.first() for stage in (ready, delayed) if stage]
        return QueueStats(
            **{state.value: bucket.count(state) for state in TaskState},
            oldest_pending_ms=self.table[min(oldest)].created_ms if oldest else None,
            ready=len(ready),
            oldest_ready_ms=self.table[ready.first()].run_at_ms if ready else None,
        )

    # Keeping the index in step with the table.

    def leased(self, task_id: str, token: int, now: int) -> Task | Refusal:
        """Return the task if `token` is that of its newest claim and the lease has not run out."""
        task = self.find(task_id)
        if isinstance(task, Refusal):
            return task
        return lease_refusal(task, task_id, token, now) or task

    def finish(
        self,
        task: Task,
        state: TaskState,
        now: int,
        result: bytes,
        error: str,
        ending: Ending | None = None,
    ) -> TasksOutcome:
        return self.change(task, as_finished(task, state, now, result, error, ending))

    def remove(self, number: int) -> Task:
        task = self.table[number]
        if task.is_finished:
            self.finished.remove(task)
        self.drop((task,))
        return task

    def drop(self, tasks: Sequence[Task]) -> None:
        """Remove tasks that `finished` has forgotten, or has never had."""
        self.index.remove(tasks)
        for task in tasks:
            if self.retention is not None:
                self.failed.note_going(task)
            self.failed.remove(task)
            if task.error:
                self.passing_bytes -= footprint.of_passing(task)
            self.table.remove(task.number)
            if task.host:
                self.order.remove(task)
            if task.state is DEAD:
                self.dead.remove(task)
            self.removed(task)

    def change(self, old: Task, new: Task) -> TasksOutcome:
        self.replace(old, new)
        return TasksOutcome((new,), (True,))

    def replace(self, old: Task, new: Task) -> None:
        self.changes += 1
        self.passing_bytes += footprint.of_passing(new) - footprint.of_passing(old)
        if old.state not in UNFINISHED:
            self.finished.remove(old)
            self.failed.remove(old)
        if new.state not in UNFINISHED:
            self.finished.add(new)
            self.failed.add(new)
        self.table.put(new.number, new, old)
        self.index.replace(old, new)
        if new.host:
            self.order.replace(old, new)
        if self.detached.table.records:
            self.detached.follow(new)
        if new.state is DEAD:
            self.dead.add(new)
        elif old.state is DEAD:
            self.dead.remove(old)
