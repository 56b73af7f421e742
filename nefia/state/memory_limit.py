"""Admission control for `state_limit`. docs/operate/memory.md describes it for operators.

Sessions, tasks, keys, request ids and tunnel peers count against the limit (see `footprint`). A
change is admitted if the state stays below the ceiling of the change's class:

| class        | commands                                           | ceiling                    |
|--------------|----------------------------------------------------|----------------------------|
| new work     | push, retry, open, update, put, embedded commands  | the limit                  |
| ongoing work | claim, extend, ack, fail, touch                    | a quarter more             |
| essential    | deletions, tunnel changes, cluster operations      | none; their request ids    |
|              |                                                    | have a sixteenth more      |
| own events   | the tasks of the cluster's own events              | another sixteenth          |

A change that adds nothing is always admitted. A state can be larger than its limit, because the
limit was lowered or the state was restored. The reserves then start above the state, so that it can
be drained, and come down with it (`StateLimit.excess_bytes`).

Long results and errors leave up to `FINISHING_BYTES` for each unfinished task, so that
accepted work can finish even if the output of its first tasks has filled the state. If a push
itself fills it, and all attempts fail, the last tasks wait until the first request ids expire.

From feature level 12 on, these rules come on top:

* Finished tasks get half of the limit (`queue.share`). They do not count against new work other
  than pushes, up to the ceiling of the essential request ids. Pushes leave the last sixteenth of
  the limit to such work. So neither a backlog nor its results stop the store and the sessions.
* A result or a short error is always admitted. Instead, no task is claimed while the state is above
  the ceiling of ongoing work, and the number of leases is bounded (`queue.claims.most_leases`).

From feature level 13 on, a running task and a small queue can push into a full state
(`queue.reserves`), and a long error is shortened instead of refused.

The events of beacons are new work, and have two more bounds, so that no sender can stop the queue.
Their tasks together get half of the limit. A sender gets no more than what is left of that half: if
the limit is 16 MiB, one noisy sender stops at 4 MiB, a second at 2 MiB, and a third at 1 MiB. So
a few noisy senders leave room for a quiet one. An event is judged by the room before it, not by its
size.

Admission is part of applying. It depends only on the state and the command, never on the node.
"""

from collections.abc import Iterable, Sequence

from attrs import frozen

from nefia.base.text import format_size
from nefia.state import commands, footprint, limits
from nefia.state.commands import PLAIN_PUSHES, Command, NewTask, PushTasks, PutValue
from nefia.state.deduplication import RequestCache, without_payloads
from nefia.state.footprint import MAX_CHARACTER_BYTES, MAX_NEW_KEY_BYTES, MAX_NEW_TASK_BYTES
from nefia.state.kv import KvStore
from nefia.state.queue import claims, pushes, reserves, share
from nefia.state.queue.tasks import Queue
from nefia.state.records import (
    NoRoomYet,
    Outcome,
    PushedOutcome,
    Refusal,
    Session,
    StateLimit,
    TasksOutcome,
    TaskState,
    TimeOutcome,
)
from nefia.state.sessions import Sessions, updated
from nefia.state.tunnels.peers import Tunnels

WORK_RESERVE_DIVISOR = 4
ESSENTIAL_RESERVE_DIVISOR = 16
OWN_EVENTS_RESERVE_DIVISOR = 16
BEACONS_SHARE_DIVISOR = 2
LEFT_BY_PUSHES_DIVISOR = 16
WORKER_START_MS = 10_000
"""A producer can fill the state before its workers have started. It may wait this long for them."""

_ANSWER_BYTES = footprint.REQUEST_BYTES + footprint.ANSWERED_TASK_BYTES
"""The size of a request id whose outcome has one small task. The last one admitted may be
larger.
"""
_FREE_RESULT_BYTES = (footprint.UNFINISHED_BYTES - _ANSWER_BYTES) // 3
"""An ack with a result up to this size frees more than it adds, even with a request id."""

FINISHING_BYTES = 12 * 1024
"""What three attempts of a task add with short errors, including their request ids."""

_REMOVE_TASKS = (
    "find the large queues with nefia queue stats and run nefia queue remove --queue NAME "
    "--state done"
)
_DELETE_KEYS = "put values less often, remove keys with nefia kv delete"

_PUTS = frozenset({PutValue, commands.PutValueInSlot})
_LONG_TEXTS = frozenset({commands.AckWithLongResult, commands.FailWithLongError})
_REPORTS = frozenset(
    {
        commands.AckWithEnding,
        commands.FailWithEnding,
        commands.AckTask,
        commands.AckWithLongResult,
        commands.AckWithSubstitute,
        commands.FailTask,
        commands.PostponeTask,
    }
)
"""What a worker can always store, from feature level 12 on."""
_ONGOING_WORK = frozenset(
    {
        *_LONG_TEXTS,
        *_REPORTS,
        commands.ClaimTasks,
        commands.ClaimOldestTasks,
        commands.ClaimTasksV4,
        commands.ClaimOldestTasksV4,
        commands.ClaimInSlot,
        commands.ClaimInOrder,
        commands.ExtendTask,
        commands.DetachTask,
        commands.AckAction,
        commands.TouchSession,
    }
)
_NEW_WORK = frozenset(
    {
        *PLAIN_PUSHES,
        commands.PushBeaconEvent,
        commands.PushClusterEvent,
        commands.PushPeriod,
        commands.RetryTask,
        commands.OpenSession,
        commands.UpdateSession,
        commands.ApplicationCommand,
        *_PUTS,
    }
)


@frozen
class Usage:
    """The size of the state, as it counts against the limit."""

    limit_bytes: int | None
    """None if no limit was ever set."""
    used_bytes: int
    ratio: float
    """How full the state is. It is 1 at the limit, or at another bound if that is nearer."""
    tasks_bytes: int
    sessions_bytes: int
    request_ids_bytes: int
    tunnels_bytes: int
    kv_bytes: int

    @property
    def parts(self) -> str:
        """The size of each part of the state as text, the largest first."""
        sizes = {
            "tasks": self.tasks_bytes,
            "sessions": self.sessions_bytes,
            "request ids": self.request_ids_bytes,
            "tunnel peers": self.tunnels_bytes,
            "kv": self.kv_bytes,
        }
        names = sorted(filter(sizes.get, sizes), key=sizes.__getitem__, reverse=True)
        return ", ".join([f"{name} {format_size(sizes[name])}" for name in names]) or "empty"


class Budget:
    """Admits or refuses changes. Only `limit` is replicated. `now` is the time of the state."""

    def __init__(
        self,
        limit: StateLimit | None,
        sessions: Sessions,
        queue: Queue,
        requests: RequestCache,
        tunnels: Tunnels,
        kv: KvStore,
    ) -> None:
        self.limit = limit
        self.spare_bytes = 0
        """If positive, a lower bound of the room for pushes. Pushes, puts and ongoing work spend
        it without measuring the state. Any other change that may grow the state resets it."""
        self.was_full = False
        """True if the last push for which the state was measured was refused."""
        self._is_share_used_up = False
        """`share.is_used_up` at the start of the entry. It holds for all of the entry's pushes."""
        self._measured_excess_bytes: int | None = None
        self._sessions = sessions
        self._queue = queue
        self._requests = requests
        self._tunnels = tunnels
        self._kv = kv
        if limit is not None:
            queue.limit_bytes = limit.limit_bytes

    @property
    def limit_bytes(self) -> int | None:
        return self.limit.limit_bytes if self.limit else None

    @property
    def _has_share(self) -> bool:
        """True from feature level 12 on."""
        return self._queue.retention is not None

    @property
    def promised_ratio(self) -> float:
        """How much of the finished tasks' half is taken by what cannot be evicted."""
        if not self._has_share:
            return 0
        return share.promised_bytes(self._queue) / share.share_bytes(self._queue)

    @property
    def used_bytes(self) -> int:
        self._queue.flush()
        return self._flushed_bytes

    @property
    def _flushed_bytes(self) -> int:
        """`used_bytes` between two entries. It changes nothing, so a failed state can be asked."""
        return (
            self._queue.footprint_bytes
            + self._sessions.footprint_bytes
            + self._requests.footprint_bytes
            + self._tunnels.footprint_bytes
            + self._kv.footprint_bytes
        )

    def usage(self) -> Usage:
        used_bytes = self.used_bytes
        ratios = (
            used_bytes / self.limit.limit_bytes if self.limit else 0.0,
            self.promised_ratio,
            self._queue.index.size_bytes / limits.MAX_TASKS_BYTES,
            self._sessions.size_bytes / limits.MAX_SESSIONS_BYTES,
            len(self._sessions.ids) / limits.MAX_SESSIONS,
            self._requests.size_bytes / limits.MAX_REQUESTS_BYTES,
            self._requests.count / limits.MAX_REQUESTS,
            self._kv.footprint_bytes / limits.MAX_KV_BYTES,
            len(self._kv.table.records) / limits.MAX_KV_KEYS,
        )
        return Usage(
            limit_bytes=self.limit_bytes,
            used_bytes=used_bytes,
            ratio=max(ratios),
            tasks_bytes=self._queue.footprint_bytes,
            sessions_bytes=self._sessions.footprint_bytes,
            request_ids_bytes=self._requests.footprint_bytes,
            tunnels_bytes=self._tunnels.footprint_bytes,
            kv_bytes=self._kv.footprint_bytes,
        )

    # The limit.

    def set_limit(self, command: commands.SetStateLimit, _: int) -> Outcome:
        self.limit = StateLimit(command.limit_bytes)
        self._queue.limit_bytes = command.limit_bytes
        self.rebase_reserves()
        return TimeOutcome()

    def rebase_reserves(self) -> None:
        """Let the reserves start above the current size of the state."""
        if self.limit is not None:
            self.limit = StateLimit(self.limit.limit_bytes, self._excess_bytes(self.limit))

    def end_entry(self) -> None:
        """Lower the reserves as an oversized state shrinks towards its limit."""
        self._measured_excess_bytes = None
        limit = self.limit
        if limit and limit.excess_bytes and self._excess_bytes(limit) < limit.excess_bytes:
            self.rebase_reserves()

    def _excess_bytes(self, limit: StateLimit) -> int:
        return max(0, self.used_bytes - limit.limit_bytes)

    # Eviction.

    def make_room(self, now: int) -> None:
        """Begin an entry of feature level 12 or later, whose first change has the time `now`."""
        excess_bytes = self._evictable_bytes
        self._measured_excess_bytes = None
        if share.make_room(self._queue, excess_bytes, now):
            self.spare_bytes = 0  # What one evicted task leaves behind can be more than the task.
        self._is_share_used_up = excess_bytes > 0 and share.is_used_up(self._queue, now)

    def forget_size(self) -> None:
        """Call this when the state has changed outside of `make_room` and `end_entry`."""
        self.spare_bytes = 0
        self._measured_excess_bytes = None

    @property
    def _evictable_bytes(self) -> int:
        """`share.excess_of` between two entries, where several callers ask for it."""
        if self._measured_excess_bytes is None:
            self._measured_excess_bytes = share.excess_of(self._queue, self._flushed_bytes)
        return self._measured_excess_bytes

    @property
    def next_eviction_ms(self) -> int | None:
        return share.next_eviction_ms(self._queue, self._evictable_bytes)

    def has_backlog(self, now: int) -> bool:
        return share.has_backlog(self._queue, self._evictable_bytes, now)

    # Admission.

    def refusal(self, command: Command, adds_id: bool, now: int) -> Refusal | None:
        """Return the refusal of `command` if there is no room for it, else None.

        `adds_id` says that the change has a new request id, which does not replace its slot's last
        one. This runs for every change, so the common ones do not measure a state that is far from
        full.
        """
        if type(command) is commands.PushBeaconEvent and (over := self._over_share(command, now)):
            return over
        if self._queue.retention is None:
            return self._over_limit(command, adds_id, now)
        is_level_13 = self._queue.level is not None
        if type(command) in _REPORTS or (is_level_13 and type(command) in _LONG_TEXTS):
            self._admit_report(command, now)
            return None
        over = self._over_share_or_reserve(command, now) or self._over_limit(command, adds_id, now)
        if over and is_level_13 and self._fits_reserve(command, adds_id, now):
            self.spare_bytes = 0
            return self._requests.refusal() if adds_id else None
        return over

    def _fits_reserve(self, command: Command, adds_id: bool, now: int) -> bool:
        limit = self.limit
        if limit is None or type(command) not in PLAIN_PUSHES:
            return False
        assert isinstance(command, PushTasks)
        push = reserves.Push(
            command,
            used_bytes=self.used_bytes,
            growth_bytes=self._growth_bytes(command, adds_id, now),
            request_ids_bytes=self._requests.footprint_bytes,
        )
        base_bytes = limit.limit_bytes + limit.excess_bytes
        if reserves.fits_as_successor(push, self._queue, base_bytes, now):
            return True
        if push.used_bytes + push.growth_bytes > _essential_ceiling(limit):
            return False
        return reserves.fits_in_small_queue(push, self._queue, _ceiling_of_all_pushes(limit))

    def has_room_for_error(self, failure: commands.FailTask) -> bool:
        """Tell whether an admitted failure may keep its whole error."""
        limit = self.limit
        if limit is None or self._queue.level is None:
            return True
        error_bytes = footprint.of_text(failure.error)
        if error_bytes <= limits.SHORT_TEXT_BYTES:
            return True
        return self.used_bytes + footprint.weighted(error_bytes) <= self._long_text_ceiling(limit)

    def _over_limit(self, command: Command, adds_id: bool, now: int) -> Refusal | None:
        limit = self.limit
        if limit is None:
            return self._requests.refusal() if adds_id else None
        if type(command) in PLAIN_PUSHES:
            assert isinstance(command, PushTasks)
            most_bytes = _most_bytes(command.tasks)
        elif isinstance(command, PutValue):
            most_bytes = MAX_NEW_KEY_BYTES + MAX_CHARACTER_BYTES * len(command.value)
        elif type(command) is commands.AckTask and len(command.result) <= _FREE_RESULT_BYTES:
            most_bytes = 0
        elif type(command) in _ONGOING_WORK:
            most_bytes = max(0, self._growth_bytes(command, adds_id, now))
        else:
            self.spare_bytes = 0
            if _is_essential(command):
                return None
            most_bytes = 1
        if most_bytes <= self.spare_bytes:
            self.spare_bytes -= most_bytes
        elif refusal := self._exact_refusal(command, limit, adds_id, now):
            return refusal
        return self._requests.refusal() if adds_id else None

    def early_refusal(self, push: PushTasks, request_id: str, now: int) -> Refusal | None:
        """Like `refusal`, for a leader that has not proposed `push` yet. It changes no record."""
        if request_id in self._requests:
            return None
        if type(push) in PLAIN_PUSHES and self._queue.spare_from_ms <= now:
            return None  # Its entry may evict tasks for it.
        self._is_share_used_up = share.is_used_up(self._queue, now)
        return self.refusal(push, bool(request_id) and not self._requests.replaces_one(push), now)

    def _admit_report(self, report: Command, now: int) -> None:
        if type(report) is not commands.AckTask or len(report.result) > _FREE_RESULT_BYTES:
            self.spare_bytes -= max(0, self._growth_bytes(report, adds_id=False, now=now))

    def _over_share_or_reserve(self, command: Command, now: int) -> Refusal | None:
        if isinstance(command, commands.ClaimTasks):
            return self._claim_refusal(command)
        if not self._is_share_used_up or type(command) not in PLAIN_PUSHES:
            return None
        if not self._growth_bytes(command, adds_id=False, now=now):
            return None  # All its keys have their tasks already.
        self.was_full = True
        self._queue.flush()
        return share.refusal(self._queue)

    def _claim_refusal(self, claim: commands.ClaimTasks) -> Refusal | None:
        """Hold back a claim whose results might not fit. An idle worker is not refused."""
        queue = self._queue
        if claim.queue.startswith(commands.OWN_QUEUE_PREFIX):
            return None
        is_reserve_used_up = self._is_reserve_used_up
        if (
            claims.leases_left(queue, claim) > 0 and not is_reserve_used_up
        ) or not claims.has_ready(queue, claim):
            return None
        limit = format_size(queue.limit_bytes)
        if is_reserve_used_up:
            usage = self.usage()
            return NoRoomYet(
                "overloaded",
                f"No task is claimed until there is room for its result. The state counts "
                f"{format_size(usage.used_bytes)} ({usage.parts}) with a state_limit of {limit}. "
                f"{self._what_stays} To make room, {_REMOVE_TASKS}, or raise state_limit.",
            )
        return NoRoomYet(
            "overloaded",
            f"No task is claimed until another has finished. {queue.leases} tasks are leased, and "
            f"a state_limit of {limit} has room for no more of their results. To run more at once, "
            "raise state_limit.",
        )

    @property
    def _is_reserve_used_up(self) -> bool:
        if self._queue.index.size_bytes > limits.MAX_GROWN_TASKS_BYTES:
            return True
        if self.limit is None or self.spare_bytes > 0:
            return False
        return self.used_bytes > _work_ceiling(self.limit)

    @property
    def _what_stays(self) -> str:
        if self._queue.may_evict:
            return "Results count for a minute, request ids for an hour, and keys for a day."
        return "Finished tasks count until task_retention ends, and request ids for an hour."

    def remember(self, request_id: str, command: Command, outcome: Outcome, now: int) -> None:
        """Remember the outcome of an admitted change, unless no reserve is left for it."""
        requests = self._requests
        limit = self.limit
        before_bytes = requests.footprint_bytes
        if self._has_share and isinstance(command, PushTasks) and type(outcome) is TasksOutcome:
            requests.remember(request_id, command, PushedOutcome.of(outcome), now)
        elif limit is None:
            requests.remember(request_id, command, outcome, now)
        elif type(command) in PLAIN_PUSHES:
            requests.remember(request_id, command, without_payloads(outcome), now)
        elif (
            _must_be_remembered(command, outcome)
            or requests.replaces_one(command)
            or (self.used_bytes < _essential_ceiling(limit) and requests.refusal() is None)
        ):
            requests.remember(request_id, command, outcome, now)
        if requests.footprint_bytes > before_bytes:
            self.spare_bytes -= requests.footprint_bytes - before_bytes

    def bytes_of_sender(self, sender: str) -> int:
        """Return what the tasks of this host's events count."""
        self._queue.flush()
        return self._queue.index.senders.bytes_of(sender)

    @property
    def bytes_of_senders(self) -> int:
        """What the tasks of all hosts' events count."""
        self._queue.flush()
        return self._queue.index.senders.total_bytes

    def has_share_left(self, sender: str) -> bool:
        """Return whether a host holds less than what is left of the beacons' share."""
        return self.bytes_of_sender(sender) < self._beacons_share_bytes - self.bytes_of_senders

    @property
    def _beacons_share_bytes(self) -> int:
        return (self.limit_bytes or limits.MAX_TASKS_BYTES) // BEACONS_SHARE_DIVISOR

    def _over_share(self, event: commands.PushBeaconEvent, now: int) -> Refusal | None:
        if self.has_share_left(event.sender):
            return None
        if not self._growth_bytes(event, adds_id=False, now=now):
            return None  # A repeated event has its tasks already.
        held = format_size(self.bytes_of_sender(event.sender))
        total = format_size(self.bytes_of_senders)
        return Refusal(
            "overloaded",
            f'The host "{event.sender}" has used up its share of the state. The tasks of its '
            f"events take {held}, and those of all hosts {total} of at most "
            f"{format_size(self._beacons_share_bytes)}. A task counts for at least a day after it "
            "has finished. Run nefia why on the leader to see how to make room.",
        )

    def _exact_refusal(
        self, command: Command, limit: StateLimit, adds_id: bool, now: int
    ) -> Refusal | None:
        used_bytes = self.used_bytes
        growth_bytes = max(0, self._growth_bytes(command, adds_id, now))
        is_ongoing = type(command) in _ONGOING_WORK
        is_push = type(command) in PLAIN_PUSHES
        if is_push and growth_bytes:
            missing_bytes = used_bytes + growth_bytes - self._push_ceiling(limit)
            if share.make_room_for_push(self._queue, missing_bytes, now):
                used_bytes = self.used_bytes
                growth_bytes = self._growth_bytes(command, adds_id, now)  # Its queue may have gone.
        fits = not growth_bytes or used_bytes + growth_bytes <= self._ceiling(command, limit)
        if is_push:
            self.was_full = not fits
        # Other commands may add more than estimated.
        if is_ongoing or is_push or type(command) in _PUTS:
            self.spare_bytes = max(0, self._push_ceiling(limit) - used_bytes - growth_bytes)
        if fits:
            return None
        more = ""
        if type(command) in _LONG_TEXTS:
            more = ", and the rest of the reserve is kept for the unfinished tasks"
        elif is_ongoing:
            more = ", and the reserve for claims, results and errors is used up"
        elif is_push and self._has_share:
            more = ", of which pushes leave a sixteenth to the store and the sessions"
            if self._queue.level is not None:
                more += ", and half as much to small queues"
        usage = self.usage()
        step = _DELETE_KEYS if usage.kv_bytes > usage.tasks_bytes else _REMOVE_TASKS
        kind = NoRoomYet if is_push and self._is_draining(now) else Refusal
        return kind(
            "overloaded",
            f"The state has no room for this change: it counts {format_size(usage.used_bytes)} "
            f"({usage.parts}) with a state_limit of {format_size(limit.limit_bytes)}{more}. "
            f"{self._what_stays} To make room, {step}, or raise state_limit.",
        )

    def _is_draining(self, now: int) -> bool:
        """Tell whether workers are at work or may be about to begin, or tasks will be evicted."""
        queue = self._queue
        if not self._has_share:
            return False
        if queue.leases > 0 or share.will_have_room(queue):
            return True
        ready_ms = queue.stats("").oldest_ready_ms
        return ready_ms is not None and now < ready_ms + WORKER_START_MS

    def _push_ceiling(self, limit: StateLimit) -> int:
        if self._queue.level is not None:
            return _ceiling_of_all_pushes(limit) - limit.limit_bytes // reserves.RESERVE_DIVISOR
        return _ceiling_of_all_pushes(limit) if self._has_share else limit.limit_bytes

    def _long_text_ceiling(self, limit: StateLimit) -> int:
        kept_bytes = FINISHING_BYTES * (self._queue.unfinished - 1)
        # No ceiling may lie below the limit, or `spare_bytes` would admit what others refuse.
        return max(limit.limit_bytes, _work_ceiling(limit) - kept_bytes)

    def _ceiling(self, command: Command, limit: StateLimit) -> int:
        """Return the size up to which a command that is not essential may grow the state."""
        if type(command) in PLAIN_PUSHES:
            return self._push_ceiling(limit)
        if type(command) in _LONG_TEXTS:
            return self._long_text_ceiling(limit)
        if type(command) in _ONGOING_WORK:
            return _work_ceiling(limit)
        if type(command) is commands.PushClusterEvent:
            return _essential_ceiling(limit) + limit.limit_bytes // OWN_EVENTS_RESERVE_DIVISOR
        if self._has_share and type(command) is not commands.PushPeriod:
            return min(limit.limit_bytes + self._queue.finished_bytes, _essential_ceiling(limit))
        return limit.limit_bytes

    def _growth_bytes(self, command: Command, adds_id: bool, now: int) -> int:
        """Return the bytes that a change adds. With a request id, the outcome repeats its texts."""
        id_bytes, copies = (_ANSWER_BYTES, 2) if adds_id else (0, 1)
        if isinstance(command, commands.AckTask):
            text_bytes = len(command.result) + footprint.of_text(command.error_text)
            result_bytes = copies * footprint.weighted(text_bytes)
            return id_bytes + result_bytes - footprint.UNFINISHED_BYTES
        if isinstance(command, commands.FailTask):
            return id_bytes + copies * footprint.weighted(footprint.of_text(command.error))
        if isinstance(command, PushTasks):
            tasks = command.tasks
            if type(command) is commands.PushBeaconEvent:
                tasks = pushes.tasks_of_event(self._queue, command, now)
            id_bytes = self._bytes_of_pushed_id(tasks) if adds_id else 0
            growth_bytes = pushes.growth_bytes(self._queue, tasks, now)
            if growth_bytes and type(command) is commands.PushPeriod:
                growth_bytes += footprint.PERIOD_BYTES * len(tasks)
            return id_bytes + growth_bytes
        if isinstance(command, PutValue):
            return self._growth_of_put(command, adds_id)
        if type(command) is commands.OpenSession:
            return id_bytes + copies * footprint.of_session(command)
        if type(command) is commands.UpdateSession:
            old = self._sessions.find(command.id, now)
            if isinstance(old, Session):
                new_bytes = footprint.of_session(updated(old, command, now))
                return id_bytes + copies * new_bytes - footprint.of_session(old)
        if type(command) is commands.RetryTask or type(command) is commands.SweepTasks:
            return id_bytes + footprint.UNFINISHED_BYTES
        return id_bytes

    def _bytes_of_pushed_id(self, tasks: Sequence[NewTask]) -> int:
        if not self._has_share:
            return footprint.of_pushed_outcome(tasks)
        keys_bytes = footprint.LEASE_BYTES * sum([1 for new in tasks if new.key])
        return footprint.REQUEST_BYTES + footprint.SLOT_BYTES + keys_bytes

    def _growth_of_put(self, put: PutValue, adds_id: bool) -> int:
        if self._kv.refusal(put):  # A deposed writer must learn that, even in a full state.
            return 0
        growth_bytes = self._kv.growth_bytes(put)
        if adds_id:
            growth_bytes += footprint.REQUEST_BYTES
        if adds_id and type(put) is commands.PutValueInSlot:
            growth_bytes += footprint.SLOT_BYTES
        return growth_bytes


def _most_bytes(tasks: Iterable[NewTask]) -> int:
    """Return an upper bound of the bytes that a push adds."""
    most_bytes = 0
    for new in tasks:
        most_bytes += MAX_NEW_TASK_BYTES + 2 * len(new.payload)
    return most_bytes


def _is_essential(command: Command) -> bool:
    if type(command) is commands.SweepTasks:
        return command.dry_run or command.state in (TaskState.PENDING, TaskState.LEASED)
    return type(command) not in _ONGOING_WORK and type(command) not in _NEW_WORK


def _must_be_remembered(command: Command, outcome: Outcome) -> bool:
    """Return True if the change took effect and was admitted with room for its request id."""
    return not isinstance(outcome, Refusal) and not _is_essential(command)


def _ceiling_of_all_pushes(limit: StateLimit) -> int:
    return limit.limit_bytes - limit.limit_bytes // LEFT_BY_PUSHES_DIVISOR


def _work_ceiling(limit: StateLimit) -> int:
    base_bytes = limit.limit_bytes + limit.excess_bytes
    return base_bytes + base_bytes // WORK_RESERVE_DIVISOR


def _essential_ceiling(limit: StateLimit) -> int:
    return _work_ceiling(limit) + limit.limit_bytes // ESSENTIAL_RESERVE_DIVISOR
