"""Proofs that the last leader's tenure is over, as guards of other members send them (SPEC 9).

The newest `acquired` in the state has a guard's pledge. Its secret, from whomever it comes, says
that nothing of that tenure runs any more; the pledge itself, which is no secret, comes every few
seconds and says that a datagram of the leader's does arrive.
"""

from __future__ import annotations

from collections import deque

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.commitment import PLEDGE_CHARACTERS, SECRET_BYTES, pledge_of
from nefia.base.text import format_duration
from nefia.net.datagrams import receive_datagrams
from nefia.node.replication.replica import Replica

GREETING_SECONDS = 10.0
"""How often a leader greets the others with its pledge."""
SILENCE_SECONDS = 3.5 * GREETING_SECONDS
"""After so long without a greeting no proof will arrive either."""
BIND_AGAIN_SECONDS = 1.0
MAX_EARLY = 16
"""Secrets that are kept though they fit no pledge: theirs may be in the log and not applied yet."""

_log = structlog.get_logger("nefia.node")


class FenceProofs:
    """`_proven` is the newest pledge whose secret has come. Rubbish can push out only `_early`."""

    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._greeted_at = clock.now()
        self._problem = ""
        self._proven = ""
        self._early: deque[str] = deque(maxlen=MAX_EARLY)
        self._arrived = trio.Event()

    async def listen(self, bind_addr: str) -> None:
        """Until cancelled. A port that cannot be had is waited for."""
        while True:
            try:
                await receive_datagrams(
                    bind_addr, self._clock, self.on_datagram, max(PLEDGE_CHARACTERS, SECRET_BYTES)
                )
            except OSError as error:
                problem = f"UDP {bind_addr} cannot be had: {error.strerror or error}"
                if problem != self._problem:
                    _log.warning("no_proofs", reason=problem)
                self._problem = problem
            await sleep(self._clock, BIND_AGAIN_SECONDS)

    def on_datagram(self, data: bytes) -> None:
        """A datagram, from anybody."""
        self._problem = ""
        pledge = self._replica.applier.machine.succession.pledge
        if pledge and data == pledge.encode():
            self._greeted_at = self._clock.now()
        elif len(data) == SECRET_BYTES:
            shown = pledge_of(data)
            if shown == pledge:
                self._proven = shown
            else:
                self._early.append(shown)
            self._arrived.set()
            self._arrived = trio.Event()

    async def wait_for_proof(self, pledge: str) -> None:
        """Return once its secret has come; for ever, if there is no pledge."""
        while not pledge or pledge not in (self._proven, *self._early):
            await self._arrived.wait()

    @property
    def warning(self) -> str:
        """Why none can arrive at this node, while it follows a leader that would send one."""
        raft, succession = self._replica.raft, self._replica.applier.machine.succession
        may_succeed = raft.options.may_lead and raft.leader_id not in (None, raft.node_id)
        if not (may_succeed and succession.pledge and succession.term == raft.term):
            return ""
        now = self._clock.now()
        tenure_seconds = (self._replica.cluster_ms(now) - succession.acquired_ms) / 1000
        if self._problem:
            why = self._problem
        elif min(now - self._greeted_at, tenure_seconds) > SILENCE_SECONDS:
            why = f"UDP from {raft.leader_id} to this node's Raft port does not arrive"
        else:
            return ""
        wait = format_duration(raft.options.heartbeat_timeout)
        return f"{why}, so after a crash of the leader services wait up to {wait} here"
