"""Retries a change until a failover or a restart of the daemon is over."""

import sys

from nefia.api.action import Change
from nefia.base.errors import OutcomeUnknown
from nefia.cli.framework import Setup, with_retries
from nefia.cli.output import note
from nefia.client.admin_client import Answer, new_request_id
from nefia.client.attempts import DECISIVE, TRANSIENT


def through_failover[T](setup: Setup, request: Change[T], request_id: str = "") -> Answer[T]:
    """Repeat a change for `--timeout`, or 30 s. It keeps its request id, so it happens once."""
    request_id = request_id or setup.request_id or new_request_id()
    must_explain = sys.stderr.isatty()

    def attempt() -> Answer[T]:
        nonlocal must_explain
        try:
            return setup.answer(request, request_id=request_id)
        except TRANSIENT as error:
            if must_explain:
                note(f"Retrying after {error.code}: {error.message}")
            must_explain = False
            raise

    try:
        return with_retries(attempt, setup.timeout, transient=TRANSIENT, decisive=DECISIVE)
    except OutcomeUnknown as error:
        if setup.request_id:
            error.details["request_id"] = setup.request_id
        raise
