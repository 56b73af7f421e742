"""Sets the state limit, and checks that each member has the memory for it (docs/operate/memory.md).

The *state limit* is the most memory that the replicated state may take. It is replicated itself
(`state.memory_limit`), and only a leader changes it. The leader takes the value from its
nefia.yaml. If that file has none, the first leader of a new cluster derives it from its memory.

Suppose that a new member has a smaller value by accident, and is elected. It must not lower the
limit. So a leader lowers it only after a reload, or if all voters are configured with that value.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress

import structlog
from attrs import asdict

from nefia.api.history import MemoryLow, StateLimitSet
from nefia.api.remarks import Cause, StatusWarning
from nefia.api.remarks.causes import LacksMemory
from nefia.api.remarks.node import NoStateLimit, StateLimitDiffers, StateNearlyFull, TooLittleMemory
from nefia.api.status import StateSize
from nefia.base.clock import next_tick
from nefia.base.errors import NefiaError
from nefia.node.history import RETRY_SECONDS, EventRecorder
from nefia.node.placement.member_health import MemberHealth
from nefia.state.cluster.events import decode_detail
from nefia.state.commands import SetStateLimit
from nefia.state.limits import MAX_TASKS_BYTES
from nefia.state.memory_limit import Usage

MIB = 1024**2
DAEMON_BYTES = 128 * MIB
"""The memory that a node needs besides its state: the empty daemon, the guard and their buffers."""
MIN_DERIVED_BYTES = 16 * MIB
WARNING_RATIO = 0.8
LOG_DIVISOR = 16
"""The newest entries of the log stay in memory up to this fraction of the limit."""
MEMORY_SECONDS = 10.0
"""How often the memory is read again, since the limit of a cgroup can change."""

LIMIT_DIFFERS = "state_limit_differs"
"""The problem by which a member reports another value in its nefia.yaml (`HealthReport`)."""

_log = structlog.get_logger("nefia.node")


def needed_bytes(limit_bytes: int) -> int:
    """Return the memory that a member needs under this limit."""
    return DAEMON_BYTES + 2 * limit_bytes


def derived_limit(memory_bytes: int) -> int:
    """Return the limit of a new cluster. It leaves half of the free memory to the services."""
    quarter_bytes = (memory_bytes - DAEMON_BYTES) // 4  # A member needs twice the limit.
    limit_bytes = quarter_bytes // MIB * MIB
    return min(max(limit_bytes, MIN_DERIVED_BYTES), MAX_TASKS_BYTES)


class StateLimiter:
    """Runs on every node; `lead` runs in the leadership scope.

    `configured` is the value in nefia.yaml. `read_memory` returns how much this process may use.
    """

    def __init__(
        self,
        history: EventRecorder,
        member_health: MemberHealth,
        configured: int | None,
        read_memory: Callable[[], int | None],
    ) -> None:
        self._history = history
        self._replica = history.replica
        self._clock = history.clock
        self._member_health = member_health
        self._configured = configured
        self._was_reloaded = False
        """True if an operator has changed the configured value while this node leads."""
        self._read_memory = read_memory
        self._memory: int | None = None
        self._memory_read_at = -math.inf
        self._replica.observers.append(self._bound_log)
        self._bound_log()

    def configure(self, limit_bytes: int | None) -> None:
        """Take the value of a reloaded nefia.yaml."""
        if limit_bytes != self._configured:
            self._configured = limit_bytes
            self._was_reloaded = True
            self._member_health.notify()

    @property
    def _in_force(self) -> int | None:
        return self._replica.applier.machine.budget.limit_bytes

    @property
    def _memory_bytes(self) -> int | None:
        now = self._clock.now()
        if now >= self._memory_read_at + MEMORY_SECONDS:
            self._memory = self._read_memory()
            self._memory_read_at = now
        return self._memory

    def _bound_log(self) -> None:
        if limit_bytes := self._in_force:
            self._replica.raft.log.memory_bytes = limit_bytes // LOG_DIVISOR

    # The leader.

    async def lead(self) -> None:
        """Keep the wanted limit in force until cancelled."""
        self._was_reloaded = False
        while True:
            changed = self._member_health.changed
            with suppress(NefiaError):  # The leader is busy, and retries.
                await self._set_limit()
            seconds = MEMORY_SECONDS if self._wanted() is None else RETRY_SECONDS
            with self._clock.deadline_scope(next_tick(self._clock, seconds)):
                await changed.wait()

    async def _set_limit(self) -> None:
        if self._wanted() is None:
            return
        await self._replica.read()  # a new leader may not have applied the newest limit yet
        former = self._in_force
        wanted = self._wanted()
        if wanted is None:
            return
        await self._replica.change(SetStateLimit(wanted))
        _log.info("state_limit_set", bytes=wanted, former_bytes=former)
        if former is not None or not self._is_new_cluster:
            await self._history.record(StateLimitSet(wanted))

    def _wanted(self) -> int | None:
        """Return the limit to propose, or None to keep the one in force."""
        configured = self._configured
        in_force = self._in_force
        if configured is None:
            if in_force is None and self._is_new_cluster and (memory_bytes := self._memory_bytes):
                return derived_limit(memory_bytes)
            return None
        if in_force is None or configured > in_force:
            return configured
        may_lower = self._was_reloaded or self._voters_agree(configured)
        return configured if configured < in_force and may_lower else None

    @property
    def _is_new_cluster(self) -> bool:
        """True if a version with state limits bootstrapped the cluster.

        The first entry shows that, and the cluster's first leader still has it.
        """
        log = self._replica.raft.log
        if log.base_index:
            return False
        _, first_configuration = log.configuration_at(1)
        return first_configuration.features >= SetStateLimit.level

    def _voters_agree(self, limit_bytes: int) -> bool:
        raft = self._replica.raft
        others = raft.log.configuration.voters - {raft.node_id}
        return all(self._problem_of(voter, LIMIT_DIFFERS) == str(limit_bytes) for voter in others)

    def _problem_of(self, node_id: str, kind: str) -> str:
        report = self._member_health.report_of(node_id)
        return report.problems.get(kind, "") if report else ""

    # Reporting.

    def differing_limit(self) -> dict[str, str]:
        """Return the problem for this node's health report, if it wants another limit."""
        differs = self._in_force and self._configured not in (None, self._in_force)
        return {LIMIT_DIFFERS: str(self._configured)} if differs else {}

    def lack_of_memory(self) -> LacksMemory | None:
        memory_bytes = self._memory_bytes
        limit_bytes = self._in_force
        if not memory_bytes or not limit_bytes or memory_bytes >= needed_bytes(limit_bytes):
            return None
        return LacksMemory(memory_bytes, limit_bytes, needed_bytes(limit_bytes))

    def _lack_of_memory_on(self, node_id: str) -> Cause | None:
        if node_id == self._replica.raft.node_id:
            return self.lack_of_memory()
        detail = self._problem_of(node_id, MemoryLow.kind())
        what = decode_detail(MemoryLow.kind(), node_id, detail) if detail else None
        return what.cause if isinstance(what, MemoryLow) else None

    def _usage(self) -> Usage | None:
        """Return the state's size, or None while the state is being rebuilt."""
        applier = self._replica.applier
        return None if applier.failure else applier.machine.budget.usage()

    def status(self) -> StateSize | None:
        usage = self._usage()
        return StateSize(**asdict(usage), memory_bytes=self._memory_bytes) if usage else None

    def fullness(self) -> StateNearlyFull | None:
        usage = self._usage()
        if usage is None or usage.ratio < WARNING_RATIO:
            return None
        limit = usage.limit_bytes
        is_at_limit = limit and usage.used_bytes >= WARNING_RATIO * limit
        full = StateNearlyFull(usage.ratio, limit if is_at_limit else None, usage.parts)
        machine = self._replica.applier.machine
        if machine.budget.promised_ratio >= usage.ratio:
            queue, state = machine.largest_finished_queue()
            return StateNearlyFull(
                usage.ratio, limit, usage.parts, queue, state.value, is_half=True
            )
        others = usage.sessions_bytes, usage.request_ids_bytes, usage.tunnels_bytes, usage.kv_bytes
        largest = machine.largest_queue()
        if largest is not None and usage.tasks_bytes >= max(others):
            full.queue = largest[0]
            full.task_state = largest[1].value
        return full

    def warnings(self) -> Iterator[StatusWarning | None]:
        yield self.fullness()
        for node_id in sorted(self._replica.raft.log.configuration.ids):
            if lack := self._lack_of_memory_on(node_id):
                yield TooLittleMemory(node_id, lack)
        yield self._drift()
        yield self._lack_of_limit()

    def _drift(self) -> StateLimitDiffers | None:
        configured = self._configured
        in_force = self._in_force
        if configured is None or configured == in_force or self._replica.raft.leader_id is None:
            return None
        if in_force is None and self._is_new_cluster:
            return None  # The first leader is about to set one.
        return StateLimitDiffers(configured, in_force)

    def _lack_of_limit(self) -> NoStateLimit | None:
        """Warn if an upgraded cluster has only the fixed bounds and is outgrowing this machine."""
        usage = self._usage()
        memory_bytes = self._memory_bytes
        if usage is None or usage.limit_bytes or not memory_bytes:
            return None
        fitting_limit = round(usage.used_bytes / WARNING_RATIO)
        if fitting_limit <= MIN_DERIVED_BYTES or needed_bytes(fitting_limit) <= memory_bytes:
            return None
        return NoStateLimit(usage.used_bytes, memory_bytes)
