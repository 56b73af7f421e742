"""A closed-loop load generator: a fixed number of requests are in flight on one connection.

It shares the machine with the daemons that it measures, so it must be cheap. It uses one thread and
pre-encoded requests, with one send and one clock reading for all answers that arrive together. The
scripts in benchmarks/ measure other systems with it too.
"""

import math
import select
import socket
import time
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from attrs import field, frozen, validators

from nefia.base.errors import NefiaError, OutcomeUnknown

RECEIVE_BYTES = 256 << 10
POLL_SECONDS = 0.2
"""The longest wait before the loop checks for its end, a stop, and progress to report."""


class Exchange(Protocol):
    """The protocol of the connection, without I/O. Requests are numbered from 0."""

    error: NefiaError | None
    """The first refusal. No requests are sent after it."""
    refused: int

    def request(self, number: int) -> bytes:
        """Encode a request. Bytes that must wait for the server may come from `owed` instead."""
        ...

    def feed(self, data: bytes) -> list[int]:
        """Parse received bytes, and return the numbers of the requests that they complete."""
        ...

    def owed(self) -> bytes:
        """Return any other bytes that must be sent now. Most protocols have none."""
        ...


@frozen
class LoadPlan:
    """The limits of one run."""

    in_flight: int = field(validator=validators.ge(1))
    """The number of concurrent requests."""
    count: int = field(validator=validators.ge(1))
    """The total number of requests."""
    seconds: float = field(default=math.inf, validator=validators.gt(0))
    """No request is sent later than this after the first."""
    timeout_seconds: float = 30.0
    """The run is abandoned after this long without any answer."""


class Load:
    """One run of a `LoadPlan`."""

    def __init__(
        self,
        connection: socket.socket,
        exchange: Exchange,
        plan: LoadPlan,
        progress: Callable[[float], None] = lambda share: None,
    ) -> None:
        """`progress` is called regularly with the completed fraction of the plan."""
        self.error: NefiaError | None = None
        """The refusal or timeout that ended the run early, if any."""
        self.seconds = 0.0
        """The time from the first request to the last answer."""
        self.cpu_seconds = 0.0
        """The CPU time that this process spent on the run."""
        self.sent = 0
        self.latencies = array("d")
        """The latency of each answered request, in seconds."""
        self._connection = connection
        self._exchange = exchange
        self._plan = plan
        self._progress = progress
        self._stopped = False
        self._given_up = False
        self._started = array("d")
        self._unsent = bytearray()
        connection.setblocking(False)
        self._poll = select.poll()

    @property
    def outstanding(self) -> int:
        """Requests that were sent and not answered."""
        return self.sent - len(self.latencies) - self._exchange.refused

    def stop(self) -> None:
        """Send no more requests; `run` returns when those in flight are answered."""
        self._stopped = True

    def give_up(self) -> None:
        """Make `run` return at once, without waiting for the requests in flight."""
        self._given_up = True

    def run(self) -> None:
        """Run until the plan is done, the run is stopped, or `error` is set. Never raises."""
        begun = self._heard_at = time.perf_counter()
        cpu_begun = time.process_time()
        try:
            self._run(begun)
        except OSError, EOFError:
            self.error = OutcomeUnknown(
                f"the connection broke off; {self.outstanding} requests may still be done"
            )
        self.error = self._exchange.error or self.error
        self._show_progress(self._heard_at - begun)
        self.seconds = self._heard_at - begun
        self.cpu_seconds = time.process_time() - cpu_begun

    def _run(self, begun: float) -> None:
        plan = self._plan
        exchange = self._exchange
        look_at = begun
        while True:
            now = time.perf_counter()
            if now >= look_at:
                self._show_progress(now - begun)
                look_at = now + POLL_SECONDS
            if now - begun >= plan.seconds or exchange.error:
                self.stop()
            self._queue_requests(now)
            if not self.outstanding or self._given_up:
                return
            data = self._transfer()
            now = time.perf_counter()
            if data:
                self._heard_at = now
                started = self._started
                self.latencies.extend([now - started[number] for number in exchange.feed(data)])
            elif now - self._heard_at > plan.timeout_seconds:
                self.error = OutcomeUnknown(
                    f"no answer within {plan.timeout_seconds:g} s; "
                    f"{self.outstanding} requests may still be done"
                )
                return

    def _show_progress(self, seconds: float) -> None:
        share = max(len(self.latencies) / self._plan.count, seconds / self._plan.seconds)
        self._progress(min(share, 1.0))

    def _queue_requests(self, now: float) -> None:
        """Queue new requests until the plan's number are in flight."""
        if not self._stopped:
            free = min(self._plan.in_flight - self.outstanding, self._plan.count - self.sent)
            numbers = range(self.sent, self.sent + free)
            self._unsent += b"".join(map(self._exchange.request, numbers))
            self._started.extend([now] * free)
            self.sent += free
        self._unsent += self._exchange.owed()

    def _transfer(self) -> bytes:
        """Send what the socket takes, and return received bytes, if any. Raises EOFError and
        OSError."""
        if self._unsent:
            with suppress(BlockingIOError):
                del self._unsent[: self._connection.send(self._unsent)]
        wanted = select.POLLIN | (select.POLLOUT if self._unsent else 0)
        self._poll.register(self._connection, wanted)
        if not self._poll.poll(POLL_SECONDS * 1000):
            return b""
        try:
            data = self._connection.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return b""
        if not data:
            raise EOFError
        return data


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return a percentile of sorted values by nearest rank. `share` is from 0 to 1."""
    return ordered[max(math.ceil(share * len(ordered)) - 1, 0)]
