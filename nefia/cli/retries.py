"""Makes one change through a failover or a restart of the daemon, for commands that must not fail
because of either."""

from __future__ import annotations

from functools import partial
from typing import TypeVar

from nefia.admin.client import Answer
from nefia.admin.typed_client import TRANSIENT
from nefia.api.action import Change
from nefia.base.errors import OutcomeUnknown
from nefia.cli.framework import Setup, new_request_id, with_retries

T = TypeVar("T")


def through_failover(setup: Setup, request: Change[T]) -> Answer[T]:
    """Repeat a change for `--timeout`, or 30 s. It keeps its request id, so it happens once."""
    attempt = partial(setup.answer, request, request_id=setup.request_id or new_request_id())
    try:
        return with_retries(attempt, setup.timeout, transient=TRANSIENT)
    except OutcomeUnknown as error:
        if setup.request_id:
            error.details["request_id"] = setup.request_id
        raise
