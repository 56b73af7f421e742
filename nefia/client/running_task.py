"""Knows the task whose work the calling code is, so that its push can use a full state's reserve.

A worker's function finds its task in a context variable, and a command of `nefia queue work` in its
environment. A push names the task only once it has been refused, so an ordinary push costs no more.
"""

import os
import re
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from nefia.api.action import Request

RUNNING: ContextVar[tuple[str, int]] = ContextVar("nefia.running_task")
"""The id and the token of the task."""

_is_number = re.compile("[1-9][0-9]{0,17}").fullmatch


def as_push_of_task[R: Request[Any]](push: R) -> R | None:
    """Return the push with the running task's lease, or None if no task runs here."""
    lease = RUNNING.get(None) or _of_environment()
    if lease is None:
        return None
    task_id, token = lease
    return replace(push, by_task=task_id, by_token=token)


def _of_environment() -> tuple[str, int] | None:
    task_id = os.environ.get("NEFIA_TASK_ID", "")
    token = os.environ.get("NEFIA_TOKEN", "")
    return (task_id, int(token)) if _is_number(task_id) and _is_number(token) else None
