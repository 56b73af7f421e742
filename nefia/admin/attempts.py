"""Decides which errors a client waits out, and what it may claim once it gives up."""

from __future__ import annotations

from typing import Any

from nefia.api.action import Request
from nefia.base.errors import (
    AddressUnavailable,
    DataDamaged,
    DataInUse,
    DiskFailed,
    NefiaError,
    NoDaemon,
    NoLeader,
    NoQuorum,
    NotInitialized,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
)

RETRY_SECONDS = 0.2
TRANSIENT = (NoDaemon, NoLeader, NoQuorum, NotLeader, OutcomeUnknown, ShuttingDown, DiskFailed)
"""The errors of a failover or of a daemon's restart."""
UNAVAILABLE = (Overloaded, NotInitialized, AddressUnavailable, DataDamaged, DataInUse)
"""The errors of a node that may serve no request for a long time. It gives them without looking up
the request id, so they say nothing about an earlier attempt."""


class Attempts:
    """The attempts at one request, all under the same request id.

    Suppose that the first attempt times out, and the last finds no leader. The last has changed
    nothing, but the first may have. So the caller gets OutcomeUnknown instead of NoLeader.
    """

    def __init__(self, request: Request[Any], request_id: str | None) -> None:
        self._request = request
        self._request_id = request_id
        self._may_have_happened = False

    def raise_if_final(self, error: NefiaError, *, is_last: bool) -> None:
        """Take note of a failed attempt, and return only if another one should follow."""
        if not isinstance(error, TRANSIENT + UNAVAILABLE):
            raise error
        if error.changed is not False and not self._request.reads_only:  # True or "unknown"
            self._may_have_happened = True
        if isinstance(error, TRANSIENT) and not is_last:
            return
        if self._may_have_happened:
            raise self._unknown_outcome(error) from error
        raise error

    def _unknown_outcome(self, last: NefiaError) -> OutcomeUnknown:
        request_id = self._request_id
        return OutcomeUnknown(
            f"{self._request.action} may or may not have happened; the last attempt ended with: "
            f"{last.message}",
            hint="repeat the call" + (f" with request_id={request_id!r}" if request_id else ""),
            request_id=request_id,
        )
