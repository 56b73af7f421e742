"""The task queue. A task changes state as follows:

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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import compress, count, islice
from sys import intern
from typing import Any, TypeAlias

from msgspec.structs import replace

from nefia.api.queue import key_of_copy
from nefia.api.task_facts import (
    RETRY_OF,
    Ending,
    ending_of_error,
    ending_of_result,
    lease_expiry,
    names_a_period,
)
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.state import commands, footprint
from nefia.state.commands import DEFAULT_QUEUE, NewTask
from nefia.state.limits import (
    KEY_MEMORY_MS,
    MAX_ANSWER_BYTES,
    MAX_CLAIM_TASKS,
    MAX_EXPIRIES_PER_APPLY,
    MAX_GROWN_TASKS_BYTES,
    MAX_KEY_LIFETIMES,
    MAX_NAMED_BYTES,
    MAX_RESULT_BYTES,
    MAX_SWEPT_TASKS,
    MAX_TASKS_BYTES,
    MIN_LEASES,
    effort,
)
from nefia.state.migrations import entries_format3
from nefia.state.migrations.task_facts import with_facts
from nefia.state.queue import keys
from nefia.state.queue.dead import DeadTasks
from nefia.state.queue.detached import (
    ABANDONED,
    AWAITS_STOP,
    RESTORED,
    WORKER_VANISHED,
    DetachedTasks,
)
from nefia.state.queue.facts import ending_of, exit_code_of, has_failed, is_scheduled
from nefia.state.queue.failed import FailedTasks, cut, shortened
from nefia.state.queue.finished import FinishedTasks
from nefia.state.queue.index import (
    ANY,
    DELAYED,
    READY,
    ReadyTasks,
    TaskIndex,
    next_to_claim,
    oldest_to_claim,
    stays_for_its_key,
    timer_ms,
    timer_number,
)
from nefia.state.queue.order import HostOrders
from nefia.state.queue.senders import key_from
from nefia.state.queue.streaks import Streaks
from nefia.state.queue.successes import Successes
from nefia.state.records import (
    CANCELLED,
    DEAD,
    DONE,
    LEASED,
    PENDING,
    RECORD_OVERHEAD_BYTES,
    AboutTasks,
    Counters,
    DeadTaskFate,
    DeadTaskKeeping,
    Detached,
    HostOrder,
    KeyLifetime,
    Outcome,
    OvertakenOutcome,
    Period,
    PushedOutcome,
    QueueLevel,
    QueueSetting,
    QueueStats,
    Record,
    RedoneTask,
    Refusal,
    Schedule,
    SpentKey,
    SpentKeyBlock,
    StoppingOutcome,
    SuccessBlock,
    SweepOutcome,
    Task,
    TaskPlace,
    TaskRetention,
    TasksOutcome,
    TaskState,
    TimeOutcome,
)
from nefia.state.tables import BLOCK_SIZE, NumberedTable, SortedTable, Table, hash_sum, page_of
from nefia.state.validation import task_number

BACKOFF_MS = (10_000, 300_000, 600_000)
"""The delay after the first failure, the second, and every later one. A brief fault costs seconds,
and the default three attempts outlast a restart of a service that the task depends on."""

REPLACED = "A newer period has replaced it."
OVERTAKEN = "It is not tried again, since task {later} has run on the host after it."
OUTDATED = "It is not tried again, since a newer run has finished."
NOT_KEPT = "The task has finished, and its result is no longer kept."
MAX_EVICTIONS = 2 * MAX_EXPIRIES_PER_APPLY
"""The `effort` that one entry spends on evicting tasks. It is as many as one entry can finish."""
DIGESTED_BYTES = 256
"""Taking the digest of this much payload is an `effort` of 1."""
CUT_EFFORT = 4
"""Cutting a result takes as long as removing its task so many times."""
KEPT_SHARE_DIVISOR = 8
"""The dead tasks that outlast their retention take at most this part of the state's limit."""

SideTable: TypeAlias = Table[Any, Any] | SortedTable[Any]

_UNFINISHED = (LEASED, PENDING)
_NAMED_TASKS_TOO_LARGE = Refusal(
    "too_large", f"These tasks take more than {MAX_NAMED_BYTES} bytes together; name fewer at once."
)
_NO_ROOM_FOR_TEXT = Refusal(
    "overloaded", f"All tasks take {MAX_GROWN_TASKS_BYTES} bytes: no more results or errors fit."
)


def most_leases(limit_bytes: int) -> int:
    """Return how many tasks may be leased at once, so that their largest results fit the limit."""
    return max(MIN_LEASES, limit_bytes // footprint.weighted(MAX_RESULT_BYTES))


def backoff_ms(number: int, attempt: int, delays_ms: Sequence[int] = BACKOFF_MS) -> int:
    """Return how long a task waits after `attempt`, which counts from 1, has failed.

    The wait is between half of the delay and all of it. The jitter depends only on the task and the
    attempt, so tasks that failed together do not return together, and all nodes agree.
    """
    delay_ms = delays_ms[min(attempt, len(delays_ms)) - 1]
    jitter = blake2b(f"{number} {attempt}".encode(), digest_size=4).digest()
    half_ms = delay_ms // 2
    return half_ms + int.from_bytes(jitter) % (half_ms + 1)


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


def _as_pushed(
    number: int, new: NewTask, now: int, schedule: str | None = None, key_lifetime_ms: int = 0
) -> Task:
    return Task(
        number,
        intern(new.queue or DEFAULT_QUEUE),
        intern(new.host),
        new.payload,
        new.priority,
        now + new.delay_ms if new.delay_ms else now,
        0,  # attempt
        new.max_attempts,
        new.key,
        PENDING,
        "",  # worker
        0,  # token
        0,  # lease_expires_ms
        b"",  # result
        "",  # error
        now,
        now,
        0,  # finished_ms
        schedule,
        None,  # ending
        key_lifetime_ms,
    )


def _stand_in(number: int, new: NewTask, state: TaskState, now: int) -> Task:
    """Return the answer to a push of `new`, whose key belongs to a task that has gone."""
    task = replace(_as_pushed(number, new, now), state=state)
    return _finished(task, state, now, result=b"", error=NOT_KEPT) if task.is_finished else task


def _refusal_unless_runs(tasks: Sequence[NewTask], reserved: Collection[str]) -> Refusal | None:
    for new in tasks:
        queue = new.queue or DEFAULT_QUEUE
        if queue in reserved and not names_a_period(new.key):
            return Refusal(
                "conflict",
                f"The service {queue} has a schedule, so its queue holds only its runs. Push other "
                f"tasks to another queue. To run the job now, use nefia service run {queue}.",
            )
    return None


def _detaches(claim: commands.ClaimTasks) -> bool:
    return isinstance(claim, commands.ClaimInSlot) and claim.detaches


def _ending_of_failure(report: commands.FailTask) -> Ending:
    if isinstance(report, commands.FailWithEnding):
        return report.ending
    return (
        Ending.NONE if isinstance(report, commands.PostponeTask) else ending_of_error(report.error)
    )


def _lease_refusal(task: Task, task_id: str, token: int, now: int) -> Refusal | None:
    if token != task.token or not task.lease_expires_ms:
        return Refusal(
            "conflict", f"Token {token} is not, or no longer, the one of task {task_id}."
        )
    if task.lease_expires_ms <= now or task.state is not LEASED:
        return Refusal("lease_lost", f"The lease of task {task_id} has expired.")
    return None


def _finished(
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
        self._making_good_left = MAX_SWEPT_TASKS
        """The `effort` that this entry may still spend on it. Later successes do the rest."""
        self._pushed: list[Task] = []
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

    def take_over_from(self, old: Queue) -> None:
        """Complete a restored queue with what a restore keeps of the queue that it replaces."""
        self.index.finish_insert()
        self.last_task = max(self.last_task, old.last_task)
        self.last_token = max(self.last_token, old.last_token)
        self.retention_ms = old.retention_ms
        self.keeping = old.keeping
        self.retention = old.retention
        self.reserved = old.reserved
        if old.retention is not None and self._may_be_from_below_level_12:
            self.order.begin()
        if old.level is not None:
            self.begin_level_13()
            self.mark_restored()
        self.table.observe = old.table.observe

    @property
    def _may_be_from_below_level_12(self) -> bool:
        """A later state without any order has only queues that keep none."""
        if self.order.hosts.records:
            return False
        return not any(task.level_of_values() for task in self.table.snapshot())

    def mark_restored(self) -> None:
        """Note that the unfinished tasks of all hosts may have run since (`detached`)."""
        if self.level is None:
            return
        for queue, host in self.index.hosts():
            for state in () if queue.startswith(commands.OWN_QUEUE_PREFIX) else _UNFINISHED:
                for number in self.index.numbers_after(0, queue, state, host):
                    task = self.table[number]
                    if not self.detached.has_begun(task):
                        self.table.put(number, replace(task, is_restored=True), task)

    def end_leases_before(self, term: int, now: int) -> None:
        """Offer the detached tasks of an ended tenure's services to the next worker."""
        for number in self.detached.begun_before(term):
            task = self.table[number]
            if task.state is LEASED:
                self._lose_lease(task, now)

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

    def begin_keeping(self) -> None:
        self.keeping = self.keeping or DeadTaskKeeping(dropped=0)

    def begin_evicting(self) -> None:
        """Begin the rules of feature level 12.

        An upgraded state does not know whether its retention was written, so its tasks stay until
        the leader says so (`SetRetention`). A new cluster has nothing to lose meanwhile.
        """
        if self.retention is None:
            self.retention = TaskRetention(is_upper_bound=not self.table)
            self.order.begin()

    def begin_level_13(self) -> None:
        """Give the stored tasks their facts. Watchers get no events for that."""
        if self.level is not None:
            return
        self.level = QueueLevel(LEVEL_OF_0_12)
        observe = self.table.observe
        self.table.observe = None
        redone = self.failed.redone.snapshot()
        self.failed = FailedTasks(self.table, is_level_13=True)
        periods = dict(self.index.periods.records)
        reserved = self.reserved()
        for old in self.table.snapshot():
            new = with_facts(old, periods.get(old.number), reserved)
            if new is not old:
                self._replace_facts(old, new)
            self.failed.add(new)
        for mark in redone:
            self.failed.load(mark)
        self.table.observe = observe

    def _replace_facts(self, old: Task, new: Task) -> None:
        if old.is_finished:
            self.finished.remove(old)
        self.table.put(new.number, new, old)
        if new.is_finished:
            self.finished.add(new)
        self.index.replace_schedule(old, new)
        self.dead.replace_schedule(old, new)

    def _stated(self, ending: Ending) -> Ending | None:
        """Return what a task stores for an ending, which below feature level 13 is nothing."""
        return None if self.level is None else ending

    def _new_task(self, push: commands.PushTasks, number: int, new: NewTask, now: int) -> Task:
        if self.level is None:
            return _as_pushed(number, new, now)
        if not new.key:
            return _as_pushed(number, new, now, schedule="")
        if new.queue in self.reserved():
            return _as_pushed(number, new, now, schedule=intern(new.queue))
        # The copy of a failed run has a period only in order to stay as long as that run.
        if isinstance(push, commands.PushPeriod) and not push.schedule.startswith(RETRY_OF):
            return _as_pushed(number, new, now, schedule=intern(push.schedule))
        chosen = self.key_lifetimes.records.get(new.queue or DEFAULT_QUEUE)
        if chosen and type(push) in commands.PLAIN_PUSHES:  # An event is recognized for a day.
            return _as_pushed(number, new, now, schedule="", key_lifetime_ms=chosen.lifetime_ms)
        return _as_pushed(number, new, now, schedule="")

    def end_entry(self) -> None:
        self.flush()
        self._making_good_left = MAX_SWEPT_TASKS

    @property
    def _has_safe_defaults(self) -> bool:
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
        if self._has_safe_defaults:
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

    def growth_bytes(self, tasks: Sequence[NewTask], now: int) -> int:
        """Return the most that a push of these tasks adds to `footprint_bytes`."""
        added = [
            new
            for new in tasks
            if not (new.key and self._holder(new.queue or DEFAULT_QUEUE, new.key, now))
        ]
        content_bytes = sum(map(footprint.of_new_content, added))
        buckets = self.index.new_buckets(added)
        growth_bytes = footprint.of_tasks(len(added), len(added), content_bytes, buckets)
        if self.retention is not None:
            growth_bytes += footprint.TABLE_BLOCK_BYTES * math.ceil(len(added) / BLOCK_SIZE)
        return growth_bytes

    # Commands.

    def push(self, command: commands.PushTasks, now: int) -> Outcome:
        """Add all tasks or none. The caller must `flush` before anything but another push."""
        tasks = command.tasks
        if (reserved := self.reserved()) and (no_run := _refusal_unless_runs(tasks, reserved)):
            return no_run
        added_bytes = 0
        has_keys = False
        for new in tasks:
            added_bytes += RECORD_OVERHEAD_BYTES + len(new.payload)
            if new.key:
                has_keys = True
        is_own = type(command) is commands.PushClusterEvent
        most_bytes = MAX_GROWN_TASKS_BYTES if is_own else MAX_TASKS_BYTES
        if self.index.size_bytes + added_bytes > most_bytes:
            return Refusal(
                "overloaded",
                f"All tasks, finished ones too, take {most_bytes} bytes, the most allowed.",
            )
        if not has_keys:
            return TasksOutcome(tuple(self._add(command, tasks, now)), (True,) * len(tasks))
        if len(tasks) > 1 and not self.format3 and self._keyed_bytes(tasks, now) > MAX_NAMED_BYTES:
            return _NAMED_TASKS_TOO_LARGE
        # An event is known by its id alone, since its tasks have the time at which it arrived.
        is_event = is_own or type(command) is commands.PushBeaconEvent
        if self._has_safe_defaults and not is_event:
            refusal = keys.conflict(command, partial(self._holder, now=now))
            if refusal:
                return refusal
        pushed, changed = zip(*[self._push_one(command, new, now) for new in tasks], strict=True)
        return TasksOutcome(pushed, changed)

    def push_by_task(self, command: commands.ByTask, now: int) -> Outcome:
        outcome = self.push(command, now)
        pusher = self.leased(command.by_task, command.by_token, now)
        if isinstance(outcome, TasksOutcome) and isinstance(pusher, Task):
            self.table.put(pusher.number, replace(pusher, has_used_reserve=True), pusher)
        return outcome

    def repeat_push(self, push: commands.PushTasks, first: PushedOutcome, then_ms: int) -> Outcome:
        """Return the answer to a push that was applied at `then_ms`, and is asked for again."""
        self.flush()
        existing = {position: (number, state) for position, number, state in first.existing}
        numbers = count(first.first)
        tasks = []
        for position, new in enumerate(push.tasks):
            if position in existing:
                number, state = existing[position]
                tasks.append(self.table.get(number) or _stand_in(number, new, state, then_ms))
            else:
                tasks.append(self._new_task(push, next(numbers), new, then_ms))
        return TasksOutcome(tuple(tasks), tuple([it not in existing for it in range(len(tasks))]))

    def push_period(self, command: commands.PushPeriod, now: int) -> Outcome:
        outcome = self.push(command, now)
        if not isinstance(outcome, TasksOutcome):
            return outcome
        added = list(compress(outcome.tasks, outcome.changed))
        for task in added:
            period = Period(task.number, command.schedule, now + command.ends_in_ms)
            self.index.periods.put(task.number, period)
        if command.only_newest and added:
            self.flush()
            for task in self._outdated(command.schedule, added):
                self._finish(task, CANCELLED, now, b"", REPLACED, self._stated(Ending.NONE))
        return outcome

    def _outdated(self, schedule: str, newest: Sequence[Task]) -> list[Task]:
        """Return the tasks of earlier periods that wait for their first attempt.

        A task that waits for another attempt stays. Otherwise a job that always fails might never
        be dead, and nobody would be told.
        """
        newest_keys = {task.host: task.key for task in newest}
        numbers = self.index.numbers_after(0, newest[0].queue, PENDING, "")
        outdated = []
        for number in islice(numbers, MAX_SWEPT_TASKS):
            task = self.table[number]
            period = self.index.periods.records.get(number)
            is_of_schedule = period is not None and period.schedule == schedule
            if is_of_schedule and not task.token and task.key < newest_keys.get(task.host, ""):
                outdated.append(task)
        return outdated

    def push_beacon_event(self, command: commands.PushBeaconEvent, now: int) -> Outcome:
        return self.push(replace(command, tasks=self.tasks_of_event(command, now)), now)

    def tasks_of_event(self, command: commands.PushBeaconEvent, now: int) -> tuple[NewTask, ...]:
        """Return the event's tasks with the keys that name their sender.

        If a task already holds the plain key, the event was first sent below feature level 6. The
        key then stays plain, so that the repetition is recognized.
        """
        return tuple(
            new
            if self._holder(new.queue or DEFAULT_QUEUE, new.key, now)
            else replace(new, key=key_from(command.sender, new.key))
            for new in command.tasks
        )

    def set_key_lifetime(self, command: commands.SetKeyLifetime, _: int) -> Outcome:
        """It applies to later pushes. A task keeps its own, so no expired key ever returns."""
        name = command.queue
        lifetimes = self.key_lifetimes
        if command.lifetime_ms == KEY_MEMORY_MS:
            if name in lifetimes.records:
                lifetimes.remove(name)
        elif name in self.reserved():
            return Refusal("conflict", f"The queue {name} is that of a schedule, whose keys stay.")
        elif name not in lifetimes.records and len(lifetimes.records) >= MAX_KEY_LIFETIMES:
            return Refusal(
                "conflict",
                f"{MAX_KEY_LIFETIMES} queues have a lifetime for their keys, which is the limit. "
                "Give 24h to one that needs none.",
            )
        else:
            lifetimes.put(name, KeyLifetime(name, command.lifetime_ms))
        return TimeOutcome()

    def _keyed_bytes(self, tasks: Sequence[NewTask], now: int) -> int:
        """Return the size of the tasks in the answer to those of `tasks` that have a key."""
        sizes: dict[tuple[str, str], int] = {}
        total_bytes = 0
        for new in tasks:
            if new.key:
                name = new.queue or DEFAULT_QUEUE, new.key
                holder = self._holder(*name, now)
                size_bytes = holder.size_bytes if isinstance(holder, Task) else len(new.payload)
                total_bytes += sizes.setdefault(name, size_bytes)
        return total_bytes

    def _push_one(self, push: commands.PushTasks, new: NewTask, now: int) -> tuple[Task, bool]:
        """Add a task unless another holds its key. Return the task, and whether it is new."""
        if new.key and (holder := self._holder(new.queue or DEFAULT_QUEUE, new.key, now)):
            if not isinstance(holder, Task):
                return _stand_in(holder.number, new, DONE, now), False
            return holder, False
        (task,) = self._add(push, (new,), now)
        if new.key:
            self.index.hold_key(task)
        return task, True

    def _add(self, push: commands.PushTasks, tasks: Sequence[NewTask], now: int) -> list[Task]:
        """Add all tasks. If one raises an exception, nothing has changed."""
        added = [
            self._new_task(push, number, new, now)
            for number, new in enumerate(tasks, self.last_task + 1)
        ]
        for task in added:
            self.index.count(task.queue, RECORD_OVERHEAD_BYTES + len(task.payload))
        self.last_task += len(added)
        self._pushed += added
        return added

    def flush(self) -> None:
        """Move pushed tasks into the table and the index. Doing so in a batch halves the cost."""
        if self._pushed:
            self.table.extend(self._pushed[0].number, self._pushed)
            self.index.add(self._pushed)
            self.changes += len(self._pushed)
            self.order.add(self._pushed)
            self._pushed = []

    def _holder(self, queue: str, key: str, now: int) -> keys.Holder | None:
        """Return what holds this key, if anything."""
        number = self.index.by_key.get((queue, key))
        if number is not None:
            self.flush()
            task = self.table[number]
            if not task.is_finished or self._key_expiry_ms(task) > now:
                return task
        return self.spent.find(queue, key, now)

    def _key_expiry_ms(self, finished: Task) -> int:
        return self.index.retained_from_ms(finished) + (finished.key_lifetime_ms or KEY_MEMORY_MS)

    def claim(self, command: commands.ClaimTasks, now: int) -> Outcome:
        """Lease ready tasks. It stops early if the answer gets too large, but not before one."""
        worker = intern(command.worker)
        claimed: list[Task] = []
        claimed_bytes = 0
        is_ahead = isinstance(command, commands.ClaimInSlot)
        is_in_order = isinstance(command, commands.ClaimInOrder)
        detaches = _detaches(command)
        most = min(command.limit, MAX_CLAIM_TASKS, self.leases_left(command))
        for task in islice(self._claimable(command, now), max(most, 0)):
            # A worker that cannot collect detached work is told that the work may have been done.
            is_uncollectable = not detaches and self.detached.has_begun(task)
            is_alone = is_ahead and self.is_claimed_alone(task)
            if is_alone and claimed:
                break
            leased = replace(
                task,
                state=LEASED,
                attempt=task.attempt + 1,
                worker=worker,
                token=self.last_token + 1,
                lease_expires_ms=now + command.lease_ms,
                error=lease_expiry(task.worker) if is_uncollectable else task.error,
                updated_ms=now,
                ending=self._stated(Ending.UNKNOWN) if is_uncollectable else task.ending,
                has_used_reserve=False,
            )
            claimed_bytes += task.size_bytes if self.format3 else leased.answer_bytes
            if claimed and claimed_bytes > MAX_ANSWER_BYTES:
                break
            self.last_token += 1
            if task.host:
                self.order.note_claim(task, is_in_order)
            if detaches:
                self.detached.note_claim(task)
            self._replace(task, leased)
            claimed.append(leased)
            if is_alone:
                break
        return TasksOutcome(tuple(claimed), (True,) * len(claimed))

    def _claimable(self, command: commands.ClaimTasks, now: int) -> Iterator[Task]:
        """Yield the tasks to claim. One that must not begin any more dies instead."""
        among = [each for host in command.hosts for each in self.ready(command.queue, host)]
        taken = 0
        left = MAX_SWEPT_TASKS
        while left > 0 and (number := self._next_to_claim(command, among, taken)):
            task = self.table[number]
            if self._gives_up(command, task, now):
                left -= effort(task.size_bytes)
            else:
                yield task
                taken += 1

    def _next_to_claim(
        self, command: commands.ClaimTasks, among: Sequence[ReadyTasks], taken: int
    ) -> int | None:
        if isinstance(command, commands.ClaimInOrder):
            return self.order.next_to_claim(command.queue, command.hosts)
        if self.format3 or command.takes_oldest:
            return oldest_to_claim(among)
        return next_to_claim(among, command.rotation + taken)

    def _gives_up(self, claim: commands.ClaimTasks, task: Task, now: int) -> bool:
        """Make a task dead if it could run twice, or undo a later command. Tell whether it is."""
        if task.is_restored and _detaches(claim) and not self.detached.has_begun(task):
            self._finish(task, DEAD, now, b"", RESTORED, Ending.UNKNOWN)
            return True
        if not isinstance(claim, commands.ClaimInOrder):
            return False
        later = self.order.too_late_after(task)
        if later is None or self.detached.get(task):
            return False
        # An expired lease goes on saying that the last attempt may have succeeded.
        is_unknown = ending_of(task) is Ending.UNKNOWN
        error = task.error if is_unknown else OVERTAKEN.format(later=later)
        self._finish(task, DEAD, now, result=b"", error=error)
        return True

    def leases_left(self, claim: commands.ClaimTasks) -> int:
        """Return how many more tasks the reserve for results allows to be leased."""
        if self.retention is None or claim.queue.startswith(commands.OWN_QUEUE_PREFIX):
            return MAX_CLAIM_TASKS
        return most_leases(self.limit_bytes) - self.leases

    @property
    def leases(self) -> int:
        """The number of leased tasks, without those of nefia's own queues."""
        return self.index.everything.count(LEASED)

    def has_ready(self, claim: commands.ClaimTasks) -> bool:
        return any(each for host in claim.hosts for each in self.ready(claim.queue, host))

    def ready(self, queue: str, host: str) -> list[ReadyTasks]:
        """Return the tasks that a claim with these filters may take."""
        bucket = self.index.bucket
        ready = bucket(queue, host).ready
        reserved = self.reserved()
        if queue != ANY or not any(bucket(each, host).ready for each in reserved):
            return [ready]
        queues = dict.fromkeys(name for _, name in ready.order if name not in reserved)
        return [bucket(each, host).ready for each in queues]

    def is_claimed_alone(self, task: Task) -> bool:
        """Tell whether a worker must hold no other task together with this one.

        A crash costs each task of the worker an attempt, even one that has not begun.
        """
        if task.max_attempts == 1:
            return True
        # It may have crashed its worker, or have waited behind a slow task. Neither happens twice.
        if task.token:
            return True
        if not task.key:
            return False
        # A newer period replaces a task only if it was never claimed.
        has_period = self.index.periods.records.get(task.number) is not None
        return has_period or is_scheduled(task)

    def extend(self, command: commands.ExtendTask, now: int) -> Outcome:
        """Extend the lease to `lease_ms` from now. A lease is never shortened."""
        task = self.leased(command.id, command.token, now)
        if isinstance(task, Refusal):
            return task
        end_ms = max(task.lease_expires_ms, now + command.lease_ms)
        return self._change(task, replace(task, lease_expires_ms=end_ms, updated_ms=now))

    def detach(self, command: commands.DetachTask, now: int) -> Outcome:
        task = self.leased(command.id, command.token, now)
        if isinstance(task, Refusal):
            return task
        self.detached.begin(task, command, now)
        self.order.note_begun(task)
        return TimeOutcome()

    def ack(self, command: commands.AckTask, now: int) -> Outcome:
        task = self.leased(command.id, command.token, now)
        return task if isinstance(task, Refusal) else self._done(task, command, now)

    def ack_even_if_late(self, task: Task, command: commands.AckTask, now: int) -> Outcome:
        """Like `ack`, but also after the lease's end, if nobody has claimed the task since."""
        refusal = _lease_refusal(task, command.id, command.token, now)
        if refusal is not None:
            if refusal.code != "lease_lost":
                return refusal
            if task.key and self._holder(task.queue, task.key, now) is not task:
                return refusal  # It has been dead for so long that its key may be another task's.
        return self._done(task, command, now)

    def _done(self, task: Task, command: commands.AckTask, now: int) -> Outcome:
        if self.retention is None and self._has_grown_too_much and command.result != b"null":
            return _NO_ROOM_FOR_TEXT
        ending = self._note_ack(task, command, now)
        outcome = self._finish(task, DONE, now, command.result, command.error_text, ending)
        if task.schedule:
            self._cancel_outdated_runs(task.queue, now)
        if self.dead.outstanding and (task.queue, task.host) in self.dead.outstanding:
            self._make_good(outcome.tasks[0])
        return outcome

    def _note_ack(self, task: Task, ack: commands.AckTask, now: int) -> Ending | None:
        """Count an ack in its queue's streak, and return the ending that the task stores."""
        if isinstance(ack, commands.AckWithEnding):
            ending = ack.ending
        else:
            ending = ending_of_result(ack.result)
        self.streaks.note(task, ending, now)
        return self._stated(ending)

    def _make_good(self, done: Task) -> None:
        """Settle the dead tasks whose work `done` has done. One that was only kept is removed."""
        if self.keeping is None:
            return
        while self._making_good_left > 0:
            task = self.dead.redone_by(done, self.table)
            if task is None or (has_failed(done) if self.level else exit_code_of(done) != 0):
                return
            self._making_good_left -= effort(task.size_bytes + done.size_bytes)
            if self.dead.is_kept(task):
                self._remove(task.number)
            else:
                self.set_fate(DeadTaskFate(task.number, is_made_good=True))

    def ack_action(self, command: commands.AckAction, now: int) -> Outcome:
        """Acknowledge a task and drop its payload.

        The payload stays if a remembered answer holds it, such as that to `queue retry`. Snapshots
        store it once for both, so the two must be equal (see `deduplication.without_texts`).
        """
        task = self.leased(command.id, command.token, now)
        if isinstance(task, Refusal):
            return task
        if self.is_payload_remembered(task.number):
            return self.ack(command, now)
        done = _finished(task, DONE, now, command.result, "", self._note_ack(task, command, now))
        return self._change(task, replace(done, payload=b"null"))

    def fail(self, command: commands.FailTask, now: int, has_room: bool = True) -> Outcome:
        """`has_room` says that the state has room for the whole error."""
        task = self.leased(command.id, command.token, now)
        if isinstance(task, Refusal):
            return task
        if self._has_grown_too_much and command.error and self.level is None:
            return _NO_ROOM_FOR_TEXT
        ending = _ending_of_failure(command)
        self.streaks.note(task, ending, now)
        if self._has_grown_too_much and self.level is not None:
            has_room = False
        error = command.error if has_room else shortened(command.error)
        outcome = self._end_attempt(task, command, error, self._stated(ending), now)
        if task.schedule:
            self._cancel_outdated_runs(task.queue, now)
        return outcome

    def _end_attempt(
        self, task: Task, command: commands.FailTask, error: str, ending: Ending | None, now: int
    ) -> Outcome:
        attempt = task.attempt
        if isinstance(command, commands.PostponeTask):
            attempt -= 1
            self.order.move(task, self.order.place_ms(task))
        elif self.detached.is_cancelled(task):
            return self._finish(task, CANCELLED, now, b"", error, ending)
        else:
            self.detached.forget(task)
        is_final = ending is Ending.FAILED and self._runs_like_cron(task.queue)
        if attempt >= task.max_attempts or is_final:
            return self._finish(task, DEAD, now, b"", error, ending)
        delay_ms = command.retry_after_ms
        if delay_ms is None:
            delays_ms = entries_format3.BACKOFF_MS if self.format3 else BACKOFF_MS
            delay_ms = backoff_ms(task.number, task.attempt, delays_ms)
        waiting = replace(
            task,
            state=PENDING,
            run_at_ms=now + delay_ms,
            attempt=attempt,
            lease_expires_ms=0,
            error=error,
            updated_ms=now,
            ending=ending,
        )
        return self._change(task, waiting)

    def _runs_like_cron(self, queue: str) -> bool:
        schedule = self.reserved().get(queue)
        return schedule is not None and not schedule.repeats_failures

    def _cancel_outdated_runs(self, queue: str, now: int) -> None:
        """Cancel the interrupted runs that wait, although a newer run has finished."""
        if not self._runs_like_cron(queue):
            return
        newest = self.index.bucket(queue, ANY).last_of(DONE, DEAD)
        for number in [*islice(self.index.numbers_after(0, queue, PENDING, ANY), MAX_SWEPT_TASKS)]:
            task = self.table[number]
            if number < newest and task.attempt:
                self._finish(task, CANCELLED, now, result=b"", error=OUTDATED)

    @property
    def _has_grown_too_much(self) -> bool:
        return self.index.size_bytes > MAX_GROWN_TASKS_BYTES and not self.format3

    def release(self, leases: Sequence[tuple[int, int]], now: int) -> TasksOutcome:
        """Requeue tasks that were not begun, by number and token. Their attempt does not count."""
        released: list[Task] = []
        for number, token in leases:
            task = self.leased(str(number), token, now)
            if isinstance(task, Task):
                waiting = replace(
                    task,
                    state=PENDING,
                    attempt=task.attempt - 1,
                    lease_expires_ms=0,
                    updated_ms=now,
                )
                self._replace(task, waiting)
                released.append(waiting)
        return TasksOutcome(tuple(released), (True,) * len(released))

    def cancel(self, command: commands.CancelTask, now: int) -> Outcome:
        """Cancel a task. Cancelling it again changes nothing."""
        task = self.find(command.id)
        if isinstance(task, Refusal):
            return task
        if task.state is CANCELLED:
            return TasksOutcome((task,), (False,))
        if task.state in (DONE, DEAD):
            return Refusal("conflict", f"Task {task.id} is {task.state.value} already.")
        if not self.detached.has_begun(task):
            return self._finish(task, CANCELLED, now, result=b"", error=task.error)
        if command.abandons:
            return self._finish(task, CANCELLED, now, b"", ABANDONED, self._stated(Ending.UNKNOWN))
        return self._ask_for_stop(task, now)

    def _ask_for_stop(self, task: Task, now: int) -> Outcome:
        """Offer a detached task at once, so that the next free worker stops its work.

        Its lease ends as if it had expired, so a result that is on its way still counts.
        """
        if self.detached.is_cancelled(task):
            return TasksOutcome((task,), (False,))
        self.detached.cancel(task)
        self.order.move(task, self.order.place_ms(task))
        offered = replace(
            task,
            state=PENDING,
            run_at_ms=now,
            error=AWAITS_STOP,
            updated_ms=now,
            ending=self._stated(Ending.NONE),
        )
        if task.state is LEASED:
            offered = replace(offered, attempt=task.attempt - 1, lease_expires_ms=now)
        return self._change(task, offered)

    def retry(self, command: commands.RetryTask, now: int) -> Outcome:
        task = self.find(command.id)
        if isinstance(task, Refusal):
            return task
        if command.hastens and task.state is PENDING and task.token and task.run_at_ms > now:
            return self._hasten(task, now)
        if task.state not in (DEAD, CANCELLED):
            return Refusal(
                "conflict", f"Task {task.id} is {task.state.value}, not dead or cancelled."
            )
        if command.in_place and (later := self.order.overtaken_by(task)):
            return Refusal("conflict", f"Task {later} has run on the host after task {task.id}.")
        if task.key:
            holder = self._holder(task.queue, task.key, now)
            if holder is not None and holder is not task:
                taken = f"Task {holder.number} has the key of task {task.id} now."
                return Refusal("conflict", taken)
            self.index.hold_key(task)
        requeued = replace(
            task,
            state=PENDING,
            run_at_ms=now,
            attempt=0,
            lease_expires_ms=0,
            error="",
            updated_ms=now,
            finished_ms=0,
            is_restored=False,
            ending=self._stated(Ending.NONE),
        )
        place_ms = min(self.order.place_ms(task), now) if command.in_place else None
        self.order.move(task, place_ms)
        return self._change(task, requeued)

    def _hasten(self, task: Task, now: int) -> Outcome:
        """End the pause before a task's next attempt. It keeps its place, and its attempts."""
        self.order.move(task, self.order.place_ms(task))
        return self._change(task, replace(task, run_at_ms=now, updated_ms=now))

    def sweep(self, command: commands.SweepTasks, now: int) -> Outcome:
        """Retry or cancel each matching task.

        A task is skipped if another task holds its key, or with `in_place` if it is overtaken.
        """
        tasks, cursor = self._matching(command)
        overtaken = [it.number for it in tasks if command.in_place and self.order.overtaken_by(it)]
        outcomes = [
            self.retry(commands.RetryTask(task.id, command.in_place), now)
            if task.is_finished
            else self.cancel(commands.CancelTask(task.id), now)
            for task in ([] if command.dry_run else tasks)
        ]
        affected = sum(isinstance(outcome, TasksOutcome) for outcome in outcomes)
        if overtaken:
            return OvertakenOutcome(len(tasks), affected, cursor, tuple(overtaken))
        stopping = [task.number for task in tasks if self.detached.is_cancelled(task)]
        if stopping and not command.dry_run:
            return StoppingOutcome(len(tasks), affected, cursor, tuple(stopping))
        return SweepOutcome(len(tasks), affected, cursor)

    def remove_matching(self, command: commands.RemoveMatchingTasks, _: int) -> Outcome:
        """Remove the matching tasks. Spent keys follow the done tasks, and count as such."""
        tasks, cursor = self._matching(command)
        removed = [] if command.dry_run else [task for task in tasks if not self._is_at_work(task)]
        for task in removed:
            self._remove(task.number)
        if self.keeping and command.state == DEAD and not command.dry_run:
            self.keeping = DeadTaskKeeping(dropped=0)
        if command.state != DONE or command.host or cursor is not None:
            return SweepOutcome(len(tasks), len(removed), cursor)
        if command.dry_run:
            return SweepOutcome(len(tasks) + self.spent.count(command.queue), 0, None)
        freed = self.spent.remove_some(command.queue, MAX_SWEPT_TASKS - len(tasks))
        cursor = str(self.last_task) if self.spent.count(command.queue) else None
        return SweepOutcome(len(tasks) + freed, len(removed) + freed, cursor)

    def _is_at_work(self, task: Task) -> bool:
        return task.state is LEASED or self.detached.has_begun(task)

    def _matching(self, command: commands.SweepTasks) -> tuple[list[Task], str | None]:
        """Return the tasks of one step of a sweep, and the cursor if more follow."""
        after = task_number(command.cursor) or 0
        state = TaskState(command.state)
        numbers = self.index.numbers_after(after, command.queue, state, command.host)
        tasks: list[Task] = []
        left = MAX_SWEPT_TASKS
        while left > 0 and (number := next(numbers, None)) is not None:
            tasks.append(self.table[number])
            left -= effort(tasks[-1].size_bytes)
        return tasks, None if next(numbers, None) is None else tasks[-1].id

    def remove(self, command: commands.RemoveTasks, _: int) -> Outcome:
        """Remove the tasks that exist. If any of them is at work, none is removed."""
        numbers = dict.fromkeys(map(task_number, command.ids))
        tasks = [task for number in numbers if (task := self.table.get(number or 0))]
        if sum([task.size_bytes for task in tasks]) > MAX_NAMED_BYTES:
            return _NAMED_TASKS_TOO_LARGE
        for task in tasks:
            if task.state is LEASED:
                return Refusal("conflict", f"Task {task.id} is leased to {task.worker}.")
            if self.detached.has_begun(task):
                return Refusal("conflict", f"The work of task {task.id} may still run; cancel it.")
        for task in tasks:
            self._remove(task.number)
        return TimeOutcome()

    # Time.

    def expire(self, now: int) -> bool:
        """Make delayed tasks ready, end expired leases and remove old finished tasks.

        It handles a bounded number of each. Returns True if none are left overdue.
        """
        timers = self.index.timers
        is_done = False
        left = MAX_EXPIRIES_PER_APPLY
        while left > 0:
            if not timers or timer_ms(timer := timers[0]) > now:
                self.index.ready_before = (now + 1, 0)  # It never decreases.
                is_done = True
                break
            task = self.table[timer_number(timer)]
            if task.state is LEASED:
                self._lose_lease(task, now)
                left -= self._effort(task)
            else:
                self.index.promote(task)
                if task.host:
                    self.order.promote(task)
                left -= 1
        for has_key, finished in self.index.finished.items():
            if finished and not self._remove_finished(has_key, now):
                is_done = False
        if self.index.kept and not self._drop_kept():
            is_done = False
        if self.spent and not self.spent.expire(now):
            is_done = False
        if not self.successes.expire(now):
            is_done = False
        return is_done

    @property
    def may_evict(self) -> bool:
        return self.retention is not None and self.retention.is_upper_bound

    @property
    def spare_from_ms(self) -> float:
        """The time from which any task can be evicted. It is infinite if none will be."""
        return self.finished.spare_from_ms if self.may_evict else math.inf

    def evict(self, excess_bytes: int, now: int) -> None:
        """Remove a bounded number of spare tasks, until that much is free."""
        wanted_bytes = self.finished_bytes - excess_bytes
        left = MAX_EVICTIONS
        for tasks in self.finished.take_spare(now):
            for task in tasks:
                if task.key and self._spend_key(task, now):
                    left -= 1 + len(task.payload) // DIGESTED_BYTES
            self.successes.note_evicted(tasks, now)
            self._drop(tasks)
            left -= len(tasks) + effort(tasks[-1].size_bytes)  # Only a batch's last can be large.
            if left <= 0 or self.finished_bytes <= wanted_bytes:
                return

    def _spend_key(self, task: Task, now: int) -> bool:
        """Keep the key of a done task that goes, unless it has expired. Tell whether it is kept."""
        expires_ms = self._key_expiry_ms(task)
        if expires_ms > now:
            self.spent.spend(task, expires_ms, packs=self.level is not None)
        return expires_ms > now

    def cut_results(self, wanted_bytes: int, now: int) -> None:
        """Cut a bounded number of failed tasks' results, until the long ones take only so much."""
        left = MAX_EXPIRIES_PER_APPLY
        failed = self.failed
        while left > 0 and failed.long_bytes > wanted_bytes and failed.cuttable_from_ms <= now:
            task = failed.oldest_long
            shorter = cut(task)
            failed.forget_result(task)
            self.finished.remove(task)
            self.finished.add(shorter)
            self.table.put(task.number, shorter, task)
            self.index.replace(task, shorter)
            left -= CUT_EFFORT * effort(task.size_bytes)

    def has_due_timer(self, now: int) -> bool:
        """Return True if a delay or a lease has ended, which `expire` has yet to handle."""
        timers = self.index.timers
        return bool(timers) and timer_ms(timers[0]) <= now

    def _effort(self, task: Task) -> int:
        return 1 if self.format3 else effort(task.size_bytes)

    def has_backlog(self, now: int) -> bool:
        most = MAX_EXPIRIES_PER_APPLY // effort(self.index.largest_bytes)
        for has_key, timers in self.index.finished.items():
            if len(timers) > most and timer_ms(timers[most]) + self._kept_ms(has_key) <= now:
                return True
        if self.spent.is_overdue(MAX_EXPIRIES_PER_APPLY, now):
            return True
        return len(self.index.timers) > most and timer_ms(self.index.timers[most]) <= now

    def expiry_ms_of(self, task: Task) -> int:
        """Return when the retention of a finished task ends."""
        return self.index.retained_from_ms(task) + self._kept_ms(stays_for_its_key(task))

    def _kept_ms(self, has_key: bool) -> int:
        return max(self.retention_ms, KEY_MEMORY_MS) if has_key else self.retention_ms

    def _remove_finished(self, has_key: bool, now: int) -> bool:
        """Remove a bounded number of old finished tasks. Returns True if none are left overdue."""
        finished = self.index.finished[has_key]
        kept_ms = self._kept_ms(has_key)
        left = MAX_EXPIRIES_PER_APPLY
        while left > 0:
            if not finished or timer_ms(timer := finished[0]) + kept_ms > now:
                return True
            task = self.table[timer_number(timer)]
            if task.state is DEAD and self.keeping and self.dead.is_outstanding(task):
                self.set_fate(DeadTaskFate(task.number, is_made_good=False))
            else:
                if task.key_lifetime_ms and self._spend_key(task, now):
                    left -= 1 + len(task.payload) // DIGESTED_BYTES
                self._remove(task.number)
            left -= self._effort(task)
        return False

    @property
    def _keeps_too_much(self) -> bool:
        return self.dead.kept_bytes > self.limit_bytes // KEPT_SHARE_DIVISOR

    def _drop_kept(self) -> bool:
        """Remove a bounded number of the oldest kept tasks. Returns True if the others fit."""
        left = MAX_EXPIRIES_PER_APPLY
        while self._keeps_too_much and left > 0:
            left -= self._effort(self._remove(timer_number(self.index.kept[0])))
            dropped = self.keeping.dropped if self.keeping else 0
            self.keeping = DeadTaskKeeping(dropped + 1)
        return not self._keeps_too_much

    @property
    def next_expiry_ms(self) -> int | None:
        if self._keeps_too_much:
            return 0
        times = [timer_ms(self.index.timers[0])] if self.index.timers else []
        for has_key, finished in self.index.finished.items():
            if finished:
                times.append(timer_ms(finished[0]) + self._kept_ms(has_key))
        if (key_ms := self.spent.next_expiry_ms) is not None:
            times.append(key_ms)
        if (success_ms := self.successes.next_expiry_ms) is not None:
            times.append(success_ms)
        return min(times, default=None)

    def _lose_lease(self, task: Task, now: int) -> None:
        """End an expired lease. The token stays, to answer a late worker.

        The attempt counts, unless the next worker can go on with it.
        """
        lost = replace(
            task,
            state=PENDING,
            error=lease_expiry(task.worker),
            updated_ms=now,
            lease_expires_ms=min(task.lease_expires_ms, now),
            ending=self._stated(Ending.UNKNOWN),
        )
        if self.detached.get(task):
            lost = replace(
                lost,
                error=WORKER_VANISHED,
                attempt=task.attempt - 1,
                ending=self._stated(Ending.NONE),
            )
        elif task.attempt >= task.max_attempts:
            lost = replace(lost, state=DEAD, finished_ms=now)
        self._replace(task, lost)
        if task.schedule:
            self._cancel_outdated_runs(task.queue, now)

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
        return _lease_refusal(task, task_id, token, now) or task

    def _finish(
        self,
        task: Task,
        state: TaskState,
        now: int,
        result: bytes,
        error: str,
        ending: Ending | None = None,
    ) -> TasksOutcome:
        return self._change(task, _finished(task, state, now, result, error, ending))

    def _remove(self, number: int) -> Task:
        task = self.table[number]
        if task.is_finished:
            self.finished.remove(task)
        self._drop((task,))
        return task

    def _drop(self, tasks: Sequence[Task]) -> None:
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

    def _change(self, old: Task, new: Task) -> TasksOutcome:
        self._replace(old, new)
        return TasksOutcome((new,), (True,))

    def _replace(self, old: Task, new: Task) -> None:
        self.changes += 1
        self.passing_bytes += footprint.of_passing(new) - footprint.of_passing(old)
        if old.state not in _UNFINISHED:
            self.finished.remove(old)
            self.failed.remove(old)
        if new.state not in _UNFINISHED:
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
