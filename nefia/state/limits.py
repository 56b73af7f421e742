"""How large, long and many things of the replicated state may be; checks of single values.

They hold for a command before it is proposed (`commands.validate`), and for a record wherever it
comes from (`records`). So a limit may be raised between versions, behind a feature level, and never
lowered: what was accepted once has to be found sound in every later snapshot. The limits under "Of
the whole state" are different: the machine itself applies them, so all nodes of a cluster must have
the same.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from typing import Protocol

import msgspec

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.text import format_duration, nesting

SECOND_MS = 1_000
HOUR_MS = 3_600 * SECOND_MS
DAY_MS = 24 * HOUR_MS

# Of a command.

MAX_PAYLOAD_BYTES = 256 * 1024
MAX_LEVELS = 200
"""Of arrays and objects in JSON: no less than a request may have."""
MAX_RESULT_BYTES = 256 * 1024
MAX_ERROR_BYTES = 16 * 1024
MAX_NAME_BYTES = 128
"""A queue, a user, a worker, a label's name."""
MAX_HOST_BYTES = 255
MAX_KEY_BYTES = 256
MAX_PATH_BYTES = 4096
MAX_LABELS = 64
MAX_LABEL_BYTES = 1024
MAX_REQUEST_ID_BYTES = 128
MAX_PUSH_TASKS = 1_000
MAX_PUSH_BYTES = 1024 * 1024
MAX_CLAIM_TASKS = 1_000
MAX_SWEPT_TASKS = 1_000
MAX_RESTORE_PART_BYTES = 1024 * 1024
MAX_PAGE_RECORDS = 1_000
MAX_PAGE_QUEUES = 250
"""Of their statistics: a few milliseconds' work."""
MAX_MEMORY_BYTES = 4096
"""Of what a service has learned about one key."""
MAX_MACHINE_NAME_BYTES = 40
"""Of a program's own state machine; the handshake has no room for more."""
MAX_APPLICATION_BYTES = 512 * 1024
"""Of a command for a program's own state machine."""
MAX_PRIORITY = 1_000_000
"""Either side of 0."""
MAX_COUNTED = 2**63 - 1
"""Terms, tokens, numbers of tasks: what msgpack and every file here can hold."""
MAX_RESTORED = 2**53 - 1
"""Counters of a state that is restored: they go on from there."""
MAX_TIME_MS = 110 * 365 * DAY_MS
"""Any time in a record: what ends a year after the last time that a leader may say
(`raft.validation`),
with ten years for a session. All of them have to be dates."""
MAX_RESTORED_MS = 50 * 365 * DAY_MS
"""Cluster time of a state that is restored; it goes on from there."""
MAX_UTC_MS = 253_000_000_000_000
"""Still in the year 9987."""
DEFAULT_RETENTION_MS = DAY_MS
DEFAULT_SESSION_GC_MS = 5 * 60 * SECOND_MS
MAX_REASON_CHARACTERS = 200
"""What an operator may give as the reason of a change."""
MAX_DETAIL_CHARACTERS = 500
"""Of an event of the history."""
MAX_DELAY_MS = 365 * DAY_MS
MIN_LEASE_MS = SECOND_MS
MAX_LEASE_MS = DAY_MS
MAX_ATTEMPTS = 1_000
MIN_SESSION_ID_DIGITS = 8
MAX_SESSION_ID_DIGITS = 64
MAX_TASK_ID_DIGITS = 20
MAX_LIFETIME_MS = 10 * 365 * DAY_MS
MIN_RETENTION_MS = 60 * SECOND_MS
MAX_RETENTION_MS = 365 * DAY_MS

# Of an answer.

MAX_ANSWER_BYTES = 512 * 1024
"""Where a page of a list or a batch of claims ends early, so that no answer exceeds 1 MiB."""

# Of the whole state.

MIN_STATE_LIMIT_BYTES = 1024**2
MAX_STATE_LIMIT_BYTES = 1024**4
"""The range of `state_limit` (see `budget`). The bounds below hold whatever it is."""
MAX_MEMORIES = 4_096
RESERVED_MEMORIES = 1_024
"""Beyond those, for nefia's own: nothing that services learn keeps a node from being drained."""
MAX_EVENTS = 1_000
"""Of the history; the oldest goes when one more comes."""
MAX_SESSIONS = 100_000
MAX_SESSIONS_BYTES = 1024**3
"""Of all sessions, as `Session.size_bytes` counts them: 100,000 with a kilobyte of text each."""
MAX_TASKS_BYTES = 4 * 1024**3
"""Of all tasks, finished ones too, as `Task.size_bytes` counts them: two million small ones."""
MAX_GROWN_TASKS_BYTES = 2 * MAX_TASKS_BYTES
"""The same with results and errors that come later: a queue that is full has to be worked off."""
MAX_NAMED_BYTES = 8 * 1024**2
"""Of the tasks that one command names by their ids or keys. It takes time for each byte, and its
outcome has to fit into a chunk of a snapshot."""
MAX_REQUESTS = 1_000_000
MAX_REQUESTS_BYTES = 2 * 1024**3
"""Of what all remembered requests have come to, as `Request.size_bytes` counts it: a million tasks
with a kilobyte each."""
REQUEST_MEMORY_MS = HOUR_MS
MAX_EXPIRIES_PER_APPLY = 1_000
"""Of each kind, by their `effort`. As much as one command can add: nothing overdue piles up."""
EFFORT_BYTES = 8 * 1024

assert max(MAX_PUSH_TASKS, MAX_CLAIM_TASKS, MAX_SWEPT_TASKS) <= MAX_EXPIRIES_PER_APPLY


def effort(size_bytes: int) -> int:
    """What it takes to change a record of this size, counted in small ones."""
    return 1 + size_bytes // EFFORT_BYTES


_TASK_ID = re.compile(rf"[1-9][0-9]{{0,{MAX_TASK_ID_DIGITS - 1}}}")


def task_number(task_id: str) -> int | None:
    """The number of a task whose id is `task_id`, or None if that cannot be a task's id."""
    return int(task_id) if _TASK_ID.fullmatch(task_id) else None


# Single values. `label` is what the operator calls it.


def free_text(label: str, text: str, limit_bytes: int = MAX_PATH_BYTES) -> None:
    """Free text that becomes part of a command line: anything but a NUL."""
    if "\0" in text:
        raise InvalidArgument(f'"{label}" must not hold a NUL character.')
    text_bytes(label, text, limit_bytes)


def printable(label: str, text: str, limit_bytes: int = MAX_NAME_BYTES) -> None:
    if not text:
        return
    if not text.isprintable():
        raise InvalidArgument(f'"{label}" must hold printable characters only.')
    text_bytes(label, text, limit_bytes)


def not_empty(label: str, text: str, limit_bytes: int = MAX_NAME_BYTES) -> None:
    if not text:
        raise InvalidArgument(f'"{label}" must not be empty.')
    printable(label, text, limit_bytes)


def text_bytes(label: str, text: str, limit_bytes: int) -> None:
    try:
        size_bytes = len(text) if text.isascii() else len(text.encode())
    except UnicodeEncodeError:
        raise InvalidArgument(f'"{label}" must be valid Unicode.') from None
    at_most(label, size_bytes, limit_bytes)


def turns_had(time_ms: int, last_task: int, before_ms: int, before_task: int) -> None:
    """Which delayed tasks had their turn (`records.Counters`): none whose time is still to come."""
    between("ready_before_ms", before_ms, 0, time_ms + 1)
    between("ready_before_task", before_task, 0, last_task + 1 if before_ms <= time_ms else 0)


def at_most(label: str, size_bytes: int, limit_bytes: int) -> None:
    if size_bytes > limit_bytes:
        raise TooLarge(f'"{label}" has {size_bytes} bytes; at most {limit_bytes} are allowed.')


_skip_json = msgspec.json.Decoder(msgspec.Raw).decode


def json_text(label: str, text: bytes, limit_bytes: int) -> None:
    """JSON in UTF-8. It is read without making anything of it, which takes a third of the time."""
    at_most(label, len(text), limit_bytes)
    try:
        _skip_json(text)
        text.isascii() or text.decode()
    except (msgspec.MsgspecError, ValueError, RecursionError):
        try:
            json.loads(text)  # it also takes lone surrogates
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(f'"{label}" must be JSON: {error}.') from None


def shallow(label: str, text: bytes) -> None:
    """Of JSON that came in no request, whose levels are counted when it is read."""
    brackets = text.count(b"[") + text.count(b"{")
    if brackets > MAX_LEVELS and nesting(text) > MAX_LEVELS:
        raise InvalidArgument(f'"{label}" has more than {MAX_LEVELS} levels.')


def between(label: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise InvalidArgument(f'"{label}" must be from {low} to {high}, not {value}.')


def lasts(label: str, value_ms: int, low_ms: int, high_ms: int) -> None:
    if not low_ms <= value_ms <= high_ms:
        low, high = format_duration(low_ms / SECOND_MS), format_duration(high_ms / SECOND_MS)
        raise InvalidArgument(f'"{label}" must be from {low} to {high}.')


# What commands and records have in common.


_SESSION_ID = re.compile(rf"[0-9a-f]{{{MIN_SESSION_ID_DIGITS},{MAX_SESSION_ID_DIGITS}}}")


def session_id(text: str) -> None:
    if not _SESSION_ID.fullmatch(text):
        raise InvalidArgument(
            f"A session id is {MIN_SESSION_ID_DIGITS} or more of the digits 0-9 and a-f."
        )


def task_id(text: str) -> None:
    if task_number(text) is None:
        raise InvalidArgument("A task id is a decimal number.")


def in_order(labels: dict[str, str]) -> dict[str, str]:
    """The same labels ordered by name: equal labels are then equal byte for byte."""
    return dict(sorted(labels.items()))


def labels(given: dict[str, str]) -> None:
    if len(given) > MAX_LABELS:
        raise TooLarge(f"There are {len(given)} labels; at most {MAX_LABELS} are allowed.")
    for label, text in given.items():
        not_empty("labels", label)
        free_text(f"labels.{label}", text, MAX_LABEL_BYTES)


@lru_cache(maxsize=1024)
def task_terms(queue: str, host: str, priority: int, delay_ms: int, max_attempts: int) -> None:
    """What most tasks have in common with others, and so is looked at once for all of them."""
    not_empty("queue", queue)
    printable("host", host, MAX_HOST_BYTES)
    between("priority", priority, -MAX_PRIORITY, MAX_PRIORITY)
    lasts("delay", delay_ms, 0, MAX_DELAY_MS)
    between("max_attempts", max_attempts, 1, MAX_ATTEMPTS)


def state_limit(limit_bytes: int) -> None:
    between("state_limit", limit_bytes, MIN_STATE_LIMIT_BYTES, MAX_STATE_LIMIT_BYTES)


def memory_terms(service: str, key: str, value: str) -> None:
    not_empty("service", service)
    text_bytes("key", key, MAX_KEY_BYTES)
    text_bytes("value", value, MAX_MEMORY_BYTES)


class EventTerms(Protocol):
    @property
    def kind(self) -> str: ...
    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def detail(self) -> str: ...
    @property
    def reason(self) -> str: ...
    @property
    def utc_ms(self) -> int: ...
    @property
    def asked_by(self) -> str: ...


def event_terms(event: EventTerms) -> None:
    not_empty("kind", event.kind)
    printable("node_id", event.node_id)
    printable("asked_by", event.asked_by)
    between("term", event.term, 0, MAX_COUNTED)
    between("utc_ms", event.utc_ms, -MAX_TIME_MS, MAX_UTC_MS)
    for label, most in (("reason", MAX_REASON_CHARACTERS), ("detail", MAX_DETAIL_CHARACTERS)):
        text: str = getattr(event, label)
        if len(text) > most:
            raise TooLarge(f"The {label} is longer than {most} characters.")
        text_bytes(label, text, 4 * most)
