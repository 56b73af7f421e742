"""Checks single values of commands and records against `limits`.

The checks raise InvalidArgument or TooLarge. `label` is the name by which the user knows the value.
A restore puts their messages into replicated refusals, so the wording must not change.

The members of a cluster may run different versions of Python. So no check and no message may depend
on the interpreter, such as on its Unicode tables or on the words of its exceptions.
"""

import json
import re
from functools import lru_cache
from typing import Protocol

import msgspec

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.text import format_duration, is_printable, nesting
from nefia.state.limits import (
    CODED_PREFIX,
    MAX_ATTEMPTS,
    MAX_CODED_CHARACTERS,
    MAX_COUNTED,
    MAX_DELAY_MS,
    MAX_DETAIL_CHARACTERS,
    MAX_HOST_BYTES,
    MAX_KEY_BYTES,
    MAX_LABEL_BYTES,
    MAX_LABELS,
    MAX_LEVELS,
    MAX_MEMORY_BYTES,
    MAX_NAME_BYTES,
    MAX_PATH_BYTES,
    MAX_PRIORITY,
    MAX_REASON_CHARACTERS,
    MAX_SESSION_ID_DIGITS,
    MAX_SLOT_BYTES,
    MAX_STATE_LIMIT_BYTES,
    MAX_TASK_ID_DIGITS,
    MAX_TIME_MS,
    MAX_UTC_MS,
    MAX_VALUE_BYTES,
    MIN_SESSION_ID_DIGITS,
    MIN_STATE_LIMIT_BYTES,
    SECOND_MS,
)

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
    if not is_printable(text):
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


def ready_before_pair(time_ms: int, last_task: int, before_ms: int, before_task: int) -> None:
    """Check the `ready_before` pair of `records.Counters`: it must not be in the future."""
    between("ready_before_ms", before_ms, 0, time_ms + 1)
    between("ready_before_task", before_task, 0, last_task + 1 if before_ms <= time_ms else 0)


def at_most(label: str, size_bytes: int, limit_bytes: int) -> None:
    if size_bytes > limit_bytes:
        raise TooLarge(f'"{label}" has {size_bytes} bytes; at most {limit_bytes} are allowed.')


_skip_json = msgspec.json.Decoder(msgspec.Raw).decode


def json_text(label: str, text: bytes, limit_bytes: int) -> None:
    """Check that `text` is JSON in UTF-8. Skipping it takes a third of the time of parsing it."""
    if len(text) > limit_bytes:  # This spares every task a call.
        at_most(label, len(text), limit_bytes)
    try:
        _skip_json(text)
        if not text.isascii():
            text.decode()
    except msgspec.MsgspecError, ValueError, RecursionError:
        try:
            # Unlike msgspec, it accepts lone surrogates. Integers stay text, because each
            # interpreter has its own limit on the digits that it converts.
            json.loads(text, parse_int=str)
        except ValueError, RecursionError:
            raise InvalidArgument(f'"{label}" must be JSON.') from None


def json_depth(label: str, text: bytes) -> None:
    """Check the nesting depth of stored JSON. A request's depth is checked when it is read.

    Call this before `json_text`, since the depth at which a parser gives up depends on the Python.
    """
    if len(text) <= MAX_LEVELS:
        return
    brackets = text.count(b"[") + text.count(b"{")
    if brackets > MAX_LEVELS and nesting(text) > MAX_LEVELS:
        raise InvalidArgument(f'"{label}" has more than {MAX_LEVELS} levels.')


def between(label: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise InvalidArgument(f'"{label}" must be from {low} to {high}, not {value}.')


def lasts(label: str, value_ms: int, low_ms: int, high_ms: int) -> None:
    if not low_ms <= value_ms <= high_ms:
        low = format_duration(low_ms / SECOND_MS)
        high = format_duration(high_ms / SECOND_MS)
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


def sorted_labels(labels: dict[str, str]) -> dict[str, str]:
    """Return the labels ordered by name, so that equal labels have equal encodings."""
    return dict(sorted(labels.items()))


def labels(given: dict[str, str]) -> None:
    if len(given) > MAX_LABELS:
        raise TooLarge(f"There are {len(given)} labels; at most {MAX_LABELS} are allowed.")
    for label, text in given.items():
        not_empty("labels", label)
        free_text(f"labels.{label}", text, MAX_LABEL_BYTES)


@lru_cache(maxsize=1024)
def task_options(queue: str, host: str, priority: int, delay_ms: int, max_attempts: int) -> None:
    """Check a task's options. The result is cached, because most tasks share theirs."""
    not_empty("queue", queue)
    printable("host", host, MAX_HOST_BYTES)
    between("priority", priority, -MAX_PRIORITY, MAX_PRIORITY)
    lasts("delay", delay_ms, 0, MAX_DELAY_MS)
    between("max_attempts", max_attempts, 1, MAX_ATTEMPTS)


def state_limit(limit_bytes: int) -> None:
    between("state_limit", limit_bytes, MIN_STATE_LIMIT_BYTES, MAX_STATE_LIMIT_BYTES)


def remembered_value(service: str, key: str, value: str) -> None:
    not_empty("service", service)
    text_bytes("key", key, MAX_KEY_BYTES)
    text_bytes("value", value, MAX_MEMORY_BYTES)


def slot(name: str, counter: int) -> None:
    """Check the name and the counter of a writer's slot."""
    not_empty("slot", name, MAX_SLOT_BYTES)
    between("slot_counter", counter, 1, MAX_COUNTED)


def kv_key(key: str) -> None:
    not_empty("key", key, MAX_KEY_BYTES)


def kv_value(value: str) -> None:
    text_bytes("value", value, MAX_VALUE_BYTES)


class EventFields(Protocol):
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


def event_fields(event: EventFields) -> None:
    not_empty("kind", event.kind)
    printable("node_id", event.node_id)
    printable("asked_by", event.asked_by)
    between("term", event.term, 0, MAX_COUNTED)
    between("utc_ms", event.utc_ms, -MAX_TIME_MS, MAX_UTC_MS)
    is_coded = event.detail.startswith(CODED_PREFIX)
    longest = MAX_CODED_CHARACTERS if is_coded else MAX_DETAIL_CHARACTERS
    for label, most in (("reason", MAX_REASON_CHARACTERS), ("detail", longest)):
        text: str = getattr(event, label)
        if len(text) > most:
            raise TooLarge(f"The {label} is longer than {most} characters.")
        text_bytes(label, text, 4 * most)
