"""What a task states about itself: how its last attempt has ended, and which work it stands for.

A worker reports the *ending* of each attempt. A report without one, as from `nefia queue ack` or an
older library, gets the ending that `ending_of_result` or `ending_of_error` derives. So does a task
that was stored below feature level 13. Log entries depend on all functions here.
"""

import re
from collections.abc import Hashable
from enum import StrEnum
from typing import TypeAlias

import msgspec


class Ending(StrEnum):
    NONE = ""
    """No attempt has ended, or the last one was only postponed."""
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    NOT_BEGUN = "not_begun"
    """The attempt has failed before its work began."""
    UNKNOWN = "unknown"
    """The attempt was interrupted, or its worker has vanished. Its work may have been done."""


# The same work.

Work: TypeAlias = tuple[str, str, str, Hashable]
"""A queue, a host, one of the three words below, and a schedule or a payload.

Two tasks of one queue and host do the same work if they are of one schedule. If either is of no
schedule, they do so if they have the same payload. So a later task repeats a failed one if its
`work_done_by` shares an item with the failed task's `work_left_by`.
"""
_SCHEDULE = "schedule"
_PAYLOAD = "payload"
_SCHEDULED_PAYLOAD = "payload of a schedule"


def work_left_by(queue: str, host: str, schedule: str, payload: Hashable) -> list[Work]:
    if schedule:
        return [(queue, host, _SCHEDULE, schedule), (queue, host, _SCHEDULED_PAYLOAD, payload)]
    return [(queue, host, _PAYLOAD, payload)]


def work_done_by(queue: str, host: str, schedule: str, payload: Hashable) -> list[Work]:
    """Different schedules often have the same payload, such as `{}`."""
    if schedule:
        return [(queue, host, _SCHEDULE, schedule), (queue, host, _PAYLOAD, payload)]
    return [(queue, host, _SCHEDULED_PAYLOAD, payload), (queue, host, _PAYLOAD, payload)]


def is_shared_by_schedules(work: Work) -> bool:
    """Tell whether the runs of different schedules can have left this work."""
    return work[2] == _SCHEDULED_PAYLOAD


# Deriving the facts that nobody has stated.

DROPPED = "the result was dropped, since the state was full"
"""Stands for a result for which a state below feature level 12 had no room."""
NOT_BEGUN = "; the command has not begun"
"""Ends the first line of the error if `queue work --ssh` has not sent the command to its host."""
OUTCOME_UNKNOWN = "[The outcome is unknown: the host has not reported the command's end.]\n"
"""The last line of the output if the command may have begun on its host, and has left no result."""
RETRY_OF = "/retry-of-"
"""Follows the key of a period in the key of a copy that `queue retry --failed` has pushed."""

DROPPED_RESULT = f'"{DROPPED}"'.encode()
_PERIOD_IN_KEY = re.compile(r"@([0-9]{10}|[0-9]{4}-(W[0-9]{2}|[0-9]{2}(-[0-9]{2})?))(/|$)")


class _CommandResult(msgspec.Struct, forbid_unknown_fields=True):
    """The result of `queue work` in 0.11.0. A program's own result may have an `exit_code` too."""

    exit_code: int
    output: str
    omitted_bytes: int
    killed: tuple[str, ...] = ()
    remaining: tuple[str, ...] = ()
    masked: tuple[str, ...] = ()


def ending_of_result(result: bytes) -> Ending:
    if b'"exit_code"' not in result:
        return Ending.UNKNOWN if result == DROPPED_RESULT else Ending.SUCCEEDED
    try:
        command = msgspec.json.decode(result, type=_CommandResult)
    except msgspec.DecodeError, UnicodeError:
        return Ending.SUCCEEDED
    if not command.exit_code:
        return Ending.SUCCEEDED
    return Ending.UNKNOWN if command.output.endswith(OUTCOME_UNKNOWN) else Ending.FAILED


def ending_of_error(error: str) -> Ending:
    if error.partition("\n")[0].endswith(NOT_BEGUN):
        return Ending.NOT_BEGUN
    is_lease_expiry = error == lease_expiry(error.partition('"')[2].rpartition('"')[0])
    return Ending.UNKNOWN if is_lease_expiry else Ending.FAILED


def derived_ending(state: str, result: bytes, error: str) -> Ending:
    """Return the ending of a task that states none."""
    if state == "done":
        return ending_of_result(result)
    return ending_of_error(error) if error or state == "dead" else Ending.NONE


def lease_expiry(worker: str) -> str:
    """Return the error of an attempt whose worker has vanished."""
    return f'The lease of worker "{worker}" has expired.'


def names_a_period(key: str) -> bool:
    return "@" in key and _PERIOD_IN_KEY.search(key) is not None


def derived_schedule(key: str) -> str:
    """Return what stands for the schedule below feature level 13: the key without its period."""
    if not names_a_period(key):
        return ""
    return _PERIOD_IN_KEY.sub("@", key.partition(RETRY_OF)[0], count=1)
