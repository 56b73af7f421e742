"""Receives a guard's proof that the previous leader's tenure is over (docs/design/fencing.md).

Suppose that the leader's daemon crashes. Its guard stops the services at once, but the next leader
cannot know that, and would have to wait out the old lease. So the guard sends a proof by UDP.

The proof is a secret that only this guard knows. The hash of the secret, its *commitment*, is in
the newest `AcquireTenure` in the state. So the secret is valid from any sender.

Every few seconds the leader also sends the public commitment, as a *greeting*. Greetings show that
a proof from that machine would arrive.
"""

from collections import deque

import trio

from nefia.api.remarks.node import UdpUnavailable
from nefia.base.clock import NodeClock
from nefia.base.commitment import SECRET_BYTES, commitment_of
from nefia.net.datagrams import DatagramPort
from nefia.node.replication.replica import Replica

GREETING_SECONDS = 10.0
"""How often a leader sends its commitment to the other members."""
SILENCE_SECONDS = 3.5 * GREETING_SECONDS
"""After this long without a greeting, a proof would not arrive either."""
MAX_EARLY = 16
"""The limit on secrets that match no known commitment. Their commitment may be logged but not
applied yet."""


class FenceProofs:
    """Takes the greetings and secrets that arrive at `port`."""

    def __init__(self, replica: Replica, clock: NodeClock, port: DatagramPort) -> None:
        self._replica = replica
        self._clock = clock
        self._greeted_at = clock.now()
        self._port = port
        self._proven = ""
        """The newest commitment whose secret has arrived. Junk datagrams cannot displace it."""
        self._early: deque[str] = deque(maxlen=MAX_EARLY)
        """The hashes of the latest secrets that matched no commitment when they arrived."""
        self._arrived = trio.Event()

    def on_datagram(self, data: bytes) -> None:
        """Process a datagram from any sender."""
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
    def warning(self) -> UdpUnavailable | None:
        """The warning if the current leader's proof could not reach this node."""
        raft = self._replica.raft
        service_lease = self._replica.applier.machine.service_lease
        could_take_over = raft.options.may_lead and raft.leader_id not in (None, raft.node_id)
        if not (could_take_over and service_lease.commitment and service_lease.term == raft.term):
            return None
        now = self._clock.now()
        problem = self._port.problem
        tenure_seconds = (self._replica.cluster_ms(now) - service_lease.acquired_ms) / 1000
        silent_seconds = min(now - self._greeted_at, tenure_seconds)
        if not problem and silent_seconds <= SILENCE_SECONDS:
            return None
        return UdpUnavailable(raft.leader_id or "", problem, raft.options.heartbeat_timeout)
