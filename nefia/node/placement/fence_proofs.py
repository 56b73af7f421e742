"""Receives a guard's proof that the previous leader's tenure is over (docs/fencing.md).

The newest `AcquireTenure` in the state holds a commitment, which is the hash of a secret that only
that leader's guard knows. The secret, from any sender, proves that nothing of that tenure runs any
more. The leader also sends the public commitment every few seconds as a greeting, which shows that
its datagrams arrive.
"""

from __future__ import annotations

from collections import deque

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.commitment import COMMITMENT_CHARACTERS, SECRET_BYTES, commitment_of
from nefia.base.text import format_duration
from nefia.net.datagrams import receive_datagrams
from nefia.node.replication.replica import Replica

GREETING_SECONDS = 10.0
"""How often a leader sends its commitment to the other members."""
SILENCE_SECONDS = 3.5 * GREETING_SECONDS
"""After this long without a greeting, a proof would not arrive either."""
BIND_AGAIN_SECONDS = 1.0
MAX_EARLY = 16
"""The limit on secrets that match no known commitment. Their commitment may be logged but not
applied yet."""

_log = structlog.get_logger("nefia.node")


class FenceProofs:
    """Listens for greetings and secrets."""

    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._greeted_at = clock.now()
        self._problem = ""
        """Why the UDP port cannot be bound, or ""."""
        self._proven = ""
        """The newest commitment whose secret has arrived. Junk datagrams cannot displace it."""
        self._early: deque[str] = deque(maxlen=MAX_EARLY)
        """The hashes of the latest secrets that matched no commitment when they arrived."""
        self._arrived = trio.Event()

    async def listen(self, bind_addr: str) -> None:
        """Receive datagrams until cancelled. Binding the port is retried until it succeeds."""
        while True:
            try:
                await receive_datagrams(
                    bind_addr,
                    self._clock,
                    self.on_datagram,
                    max(COMMITMENT_CHARACTERS, SECRET_BYTES),
                )
            except OSError as error:
                problem = f"cannot bind UDP {bind_addr}: {error.strerror or error}"
                if problem != self._problem:
                    _log.warning("no_proofs", reason=problem)
                self._problem = problem
            await sleep(self._clock, BIND_AGAIN_SECONDS)

    def on_datagram(self, data: bytes) -> None:
        """Process a datagram from any sender."""
        self._problem = ""
        commitment = self._replica.applier.machine.service_lease.commitment
        if commitment and data == commitment.encode():
            self._greeted_at = self._clock.now()
        elif len(data) == SECRET_BYTES:
            shown = commitment_of(data)
            if shown == commitment:
                self._proven = shown
            else:
                self._early.append(shown)
            self._arrived.set()
            self._arrived = trio.Event()

    async def wait_for_proof(self, commitment: str) -> None:
        """Wait until the secret of `commitment` has arrived. An empty commitment waits for ever."""
        while not commitment or commitment not in (self._proven, *self._early):
            await self._arrived.wait()

    @property
    def warning(self) -> str:
        """Why the current leader's proof could not reach this node, or ""."""
        raft, service_lease = self._replica.raft, self._replica.applier.machine.service_lease
        may_succeed = raft.options.may_lead and raft.leader_id not in (None, raft.node_id)
        if not (may_succeed and service_lease.commitment and service_lease.term == raft.term):
            return ""
        now = self._clock.now()
        tenure_seconds = (self._replica.cluster_ms(now) - service_lease.acquired_ms) / 1000
        if self._problem:
            why = self._problem
        elif min(now - self._greeted_at, tenure_seconds) > SILENCE_SECONDS:
            why = f"UDP from {raft.leader_id} to this node's Raft port does not arrive"
        else:
            return ""
        wait = format_duration(raft.options.heartbeat_timeout)
        return f"{why}, so after a crash of the leader services wait up to {wait} here"
