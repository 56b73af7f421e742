"""Corrects the last message when it has become wrong, and the history brings no next one.

* A message has said that clients are not served, for a reason that never became a condition. The
  devices were slow to follow a move, or an operator had stopped a service.
* A message has said that a flapping condition is over for now. Its end is held back, so it is still
  open, and its return is not recorded.

A flapping condition cannot cause a flood of corrections. No good news is sent while an outage is
open, and a condition's return is told only once after each ordinary message.
"""

import math
from hashlib import blake2b

from nefia.alerts.news import News
from nefia.alerts.situation import Clients, Situation, situation_of
from nefia.api.history import ConditionKey
from nefia.base.clock import NodeClock, Stopwatches
from nefia.node.node import Node
from nefia.state.cluster.conditions import LocatedCondition, OpenConditions
from nefia.state.commands import Remember

UNSERVED = "unserved"
"""This key is in the replicated state if the last message's verdict `is_bad`."""
GONE = "gone"
"""This key holds a digest of each open condition that was gone at the last message."""
MAX_GONE = 16
LOOK_SECONDS = 5.0
OUTDATED_SECONDS = 15.0
"""The last message is corrected once it has been wrong for this long."""


class LastWord:
    """For the leader. `memory` is the place of its keys. The async methods raise NefiaError."""

    def __init__(self, node: Node, clock: NodeClock, memory: str) -> None:
        self._node = node
        self._clock = clock
        self._memory = memory
        self._open = OpenConditions()
        self._watches = Stopwatches(clock)
        self._looked_at = -math.inf

    def _stored(self, key: str) -> str:
        return self._node.machine.service_lease.remembered(self._memory).get(key, "")

    async def _store(self, key: str, value: str) -> None:
        """A full state may refuse it. That costs a correction, and must not hold up the news."""
        if value != self._stored(key):
            await self._node.replica.change(Remember(self._memory, key, value))

    @property
    def was_bad(self) -> bool:
        """True if the last message has said that clients are not served, or may not be."""
        return bool(self._stored(UNSERVED))

    def _was_gone(self, key: ConditionKey) -> bool:
        return _digest(key) in self._stored(GONE).split()

    async def note(self, situation: Situation, *, is_correction: bool) -> None:
        """Remember what a message has just said."""
        self._watches = Stopwatches(self._clock)
        gone = [each.key for each in situation.open if each.key in situation.gone]
        if is_correction:
            gone = [*filter(self._was_gone, gone)]
        await self._store(GONE, " ".join(map(_digest, gone[:MAX_GONE])))
        if situation.clients is not Clients.UNPROVEN:
            await self._store(UNSERVED, "yes" if situation.clients.is_bad else "")

    async def forget(self) -> None:
        for key in (GONE, UNSERVED):
            await self._store(key, "")

    def may_change(self) -> bool:
        """Return False if no correction can become due without a new line in the history."""
        self._open.read(self._node.machine.history_after(self._open.newest))
        return self.was_bad or any(
            self._was_gone(key) or each.kind.impact.is_outage
            for key, each in self._open.by_key.items()
        )

    async def is_outdated(self) -> bool:
        if self._clock.now() < self._looked_at + LOOK_SECONDS:
            return False
        self._looked_at = self._clock.now()
        is_wrong = self.correction(await situation_of(self._node)) is not None
        return self._watches.held("wrong", is_wrong and self._node.term) >= OUTDATED_SECONDS

    def correction(self, situation: Situation) -> News | None:
        utc_ms = self._node.history.utc_ms()
        outages = situation.open_outages
        was_bad = self.was_bad

        def was_told_over(located: LocatedCondition) -> bool:
            return self._was_gone(located.key) or (located in outages and not was_bad)

        # Nobody was told of a condition that is still excused, so there is nothing to correct.
        holding = (it for it in situation.open if it.alerts and it.key in situation.holding)
        if returned := [*filter(was_told_over, holding)]:
            return News(utc_ms=utc_ms, begun=returned)
        if was_bad and situation.clients is Clients.SERVED and not outages:
            return News(utc_ms=utc_ms)
        return None


def name_of(correction: News) -> str:
    """Tells the corrections of one message apart, so that a retry queues none of them twice."""
    return _digest(correction.begun[0].key) if correction.begun else "served"


def _digest(key: ConditionKey) -> str:
    return blake2b(" ".join(key).encode(), digest_size=4).hexdigest()
