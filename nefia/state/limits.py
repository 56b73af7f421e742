"""The fixed bounds on sizes, counts and durations in the replicated state.

They apply to a command before it is proposed (`commands.validate`), and to every record that comes
from outside (`records`). A bound may be raised in a new feature level, but never lowered: a value
that was accepted once must be valid in every later snapshot. The bounds of the whole state are
enforced while commands are applied, so all nodes of a cluster must have the same ones.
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

# Bounds of one command.

MAX_PAYLOAD_BYTES = 256 * 1024
MAX_LEVELS = 200
"""The nesting depth of JSON arrays and objects. It is at least that allowed in a request."""
MAX_RESULT_BYTES = 256 * 1024
MAX_ERROR_BYTES = 16 * 1024
MAX_NAME_BYTES = 128
"""The size of the name of a queue, user, worker or label."""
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
"""The queues in one page of statistics, which takes a few milliseconds to compute."""
MAX_MEMORY_BYTES = 4096
"""The size of one value that a service stores with `Remember`."""
MAX_MACHINE_NAME_BYTES = 40
"""The size of an embedded state machine's name. The handshake has no room for more."""
MAX_APPLICATION_BYTES = 512 * 1024
"""The size of a command for an embedded state machine."""
MAX_PRIORITY = 1_000_000
"""Priorities range from the negative of this to this."""
MAX_COUNTED = 2**63 - 1
"""The largest term, token or task number. msgpack and all file formats can hold it."""
MAX_RESTORED = 2**53 - 1
"""The largest counter of a restored state. It leaves room to count on from there."""
MAX_TIME_MS = 110 * 365 * DAY_MS
"""The latest time in a record. A leader may stamp up to 100 years (`raft.validation`), and a
session lasts up to ten more. Every time must convert to a date."""
MAX_RESTORED_MS = 50 * 365 * DAY_MS
"""The latest cluster time of a restored state. It leaves room to count on from there."""
MAX_UTC_MS = 253_000_000_000_000
"""The latest wall-clock time, in the year 9987."""
DEFAULT_RETENTION_MS = DAY_MS
DEFAULT_SESSION_GC_MS = 5 * 60 * SECOND_MS
MAX_REASON_CHARACTERS = 200
"""The length of the reason that an operator gives for a change."""
MAX_DETAIL_CHARACTERS = 500
"""The length of a history event's detail."""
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

# Bounds of one answer.

MAX_ANSWER_BYTES = 512 * 1024
"""A page or a batch of claimed tasks ends early at this size, so that no answer exceeds 1 MiB."""

# Bounds of the whole state.

MIN_STATE_LIMIT_BYTES = 1024**2
MAX_STATE_LIMIT_BYTES = 1024**4
"""The range of `state_limit` (see `memory_limit`). The bounds below apply in addition."""
MAX_MEMORIES = 4_096
RESERVED_MEMORIES = 1_024
"""Extra room for nefia's own values, so that services cannot prevent a node from being drained."""
MAX_EVENTS = 1_000
"""The length of the history. A new event displaces the oldest."""
MAX_SESSIONS = 100_000
MAX_SESSIONS_BYTES = 1024**3
"""The sum of `Session.size_bytes`: 100,000 sessions with a kilobyte of text each."""
MAX_TASKS_BYTES = 4 * 1024**3
"""The sum of `Task.size_bytes`, including finished tasks: two million small ones."""
MAX_GROWN_TASKS_BYTES = 2 * MAX_TASKS_BYTES
"""The same sum with later results and errors. It is higher so that a full queue can be drained."""
MAX_NAMED_BYTES = 8 * 1024**2
"""The size of the tasks that one command names by id or key. Applying it takes time for each byte,
and its outcome must fit into one chunk of a snapshot."""
MAX_REQUESTS = 1_000_000
MAX_REQUESTS_BYTES = 2 * 1024**3
"""The sum of `Request.size_bytes`: a million outcomes with a task of a kilobyte each."""
REQUEST_MEMORY_MS = HOUR_MS
MAX_EXPIRIES_PER_APPLY = 1_000
"""The `effort` that one change spends on expiring each kind of record. It is as much as one command
can add, so overdue records do not pile up."""
EFFORT_BYTES = 8 * 1024

assert max(MAX_PUSH_TASKS, MAX_CLAIM_TASKS, MAX_SWEPT_TASKS) <= MAX_EXPIRIES_PER_APPLY


def effort(size_bytes: int) -> int:
    """Return the cost of changing a record of this size, in units of one small record."""
    return 1 + size_bytes // EFFORT_BYTES


_TASK_ID = re.compile(rf"[1-9][0-9]{{0,{MAX_TASK_ID_DIGITS - 1}}}")


def task_number(task_id: str) -> int | None:
    """Return the number in a task id, or None if the id is not well-formed."""
    return int(task_id) if _TASK_ID.fullmatch(task_id) else None




def free_text(label: str, text: str, limit_bytes: int = MAX_PATH_BYTES) -> None:
    """Check text that may become part of a command line. Any character but NUL is allowed."""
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
    """Check the `ready_before` pair of `records.Counters`: it must not be in the future."""
    between("ready_before_ms", before_ms, 0, time_ms + 1)
    between("ready_before_task", before_task, 0, last_task + 1 if before_ms <= time_ms else 0)


def at_most(label: str, size_bytes: int, limit_bytes: int) -> None:
    if size_bytes > limit_bytes:
        raise TooLarge(f'"{label}" has {size_bytes} bytes; at most {limit_bytes} are allowed.')


_skip_json = msgspec.json.Decoder(msgspec.Raw).decode


def json_text(label: str, text: bytes, limit_bytes: int) -> None:
    """Check that `text` is JSON in UTF-8. Skipping it takes a third of the time of parsing it."""
    at_most(label, len(text), limit_bytes)
    try:
        _skip_json(text)
        text.isascii() or text.decode()
    except (msgspec.MsgspecError, ValueError, RecursionError):
        try:
            json.loads(text)  # Unlike msgspec, it accepts lone surrogates.
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(f'"{label}" must be JSON: {error}.') from None


def shallow(label: str, text: bytes) -> None:
    """Check the nesting depth of stored JSON. That of a request is checked when it is read."""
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


# Checks that commands and records share.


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
    """Return the labels ordered by name, so that equal labels have equal encodings."""
    return dict(sorted(labels.items()))


def labels(given: dict[str, str]) -> None:
    if len(given) > MAX_LABELS:
        raise TooLarge(f"There are {len(given)} labels; at most {MAX_LABELS} are allowed.")
    for label, text in given.items():
        not_empty("labels", label)
        free_text(f"labels.{label}", text, MAX_LABEL_BYTES)


@lru_cache(maxsize=1024)
def task_terms(queue: str, host: str, priority: int, delay_ms: int, max_attempts: int) -> None:
    """Check a task's options. The result is cached, because most tasks share theirs."""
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
