"""Crafted snapshots, as any client that may call `snapshot_restore` could send them.

Each has one defect. Its name says what would happen on every node at the next claim, expiry or
answer if the snapshot were accepted.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from nefia.state.commands import BeginRestore, EndRestore, RestorePart
from nefia.state.records import Session, Task, TaskState
from nefia.state.restore import Step

BEGIN = BeginRestore("crafted", 1_000, 9, 9, 0, 0)
END = EndRestore("crafted", 1, 9, vpn="keep")
TASK = Task(
    number=1,
    queue="q",
    host="",
    payload=b"1",
    priority=0,
    run_at_ms=0,
    attempt=0,
    max_attempts=3,
    key="",
    state=TaskState.PENDING,
    worker="",
    token=0,
    lease_expires_ms=0,
    result=b"",
    error="",
    created_ms=0,
    updated_ms=0,
    finished_ms=0,
)
LEASED = replace(
    TASK, state=TaskState.LEASED, attempt=1, worker="w", token=9, lease_expires_ms=2_000
)
DONE = replace(TASK, state=TaskState.DONE, attempt=1, worker="w", token=1, result=b"1")
SESSION = Session(
    id="0123456789abcdef",
    host="h",
    root="/",
    cwd="/",
    user="u",
    shell="sh",
    labels={},
    created_ms=0,
    last_used_ms=0,
    ttl_end_ms=60_000,
    idle_timeout_ms=60_000,
)
CENTURIES_MS = 2**53 - 1

_pack = msgspec.msgpack.Encoder().encode


def part(*tasks: Task, sessions: tuple[Session, ...] = ()) -> RestorePart:
    return RestorePart("crafted", 0, _pack(sessions), _pack(tasks))


def task(**fields: Any) -> tuple[Step, ...]:
    return BEGIN, part(replace(TASK, **fields)), END


def session(**fields: Any) -> tuple[Step, ...]:
    return BEGIN, part(sessions=(replace(SESSION, **fields),)), END


SOUND: tuple[Step, ...] = (
    BEGIN,
    part(TASK, replace(LEASED, number=2), replace(DONE, number=3, key="k"), sessions=(SESSION,)),
    END,
)

CRAFTED: dict[str, tuple[Step, ...]] = {
    "a task of no queue: KeyError at the next claim": task(queue=""),
    "a payload that is no JSON: no answer with the task can be read": task(payload=b"{"),
    "a result that is no JSON": (BEGIN, part(replace(DONE, result=b"]")), END),
    "a time that is no date: OverflowError in every answer": task(run_at_ms=CENTURIES_MS),
    "cluster time that is no date": (replace(BEGIN, time_ms=CENTURIES_MS), part(TASK), END),
    "an epoch that no follower believes": (BEGIN, part(TASK), replace(END, first=CENTURIES_MS)),
    "tokens of an epoch that no follower believes": (
        replace(BEGIN, last_token=CENTURIES_MS),
        part(TASK),
        END,
    ),
    "turns that are still to come: a node that began with a snapshot answers otherwise": (
        replace(BEGIN, ready_before_ms=1_001, ready_before_task=2**52),
        part(replace(TASK, run_at_ms=1_001)),
        END,
    ),
    "no numbers left for new tasks": (replace(BEGIN, last_task=2**63), part(TASK), END),
    "a lease under a token still to be given out": (BEGIN, part(replace(LEASED, token=10)), END),
    "two leases under one token": (BEGIN, part(LEASED, replace(LEASED, number=2)), END),
    "a lease without a worker": (BEGIN, part(replace(LEASED, worker="")), END),
    "two living tasks with one key": (
        BEGIN,
        part(replace(TASK, key="k"), replace(TASK, number=2, key="k")),
        END,
    ),
    "an end before the beginning": task(created_ms=900, updated_ms=100),
    "more attempts than there may be": task(attempt=4),
    "a session that nobody can name": session(id="x"),
    "a session of no host": session(host=""),
    "a session that never ends": session(ttl_end_ms=CENTURIES_MS, idle_timeout_ms=CENTURIES_MS),
}
