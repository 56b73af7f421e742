"""Lets every member try out whether it could keep a lease, while the leader keeps losing its own.

Once the leader announces a setback (`results`), each member pings the voters as often as a leader
would. When the next setback is announced, a member that has had a majority ever since the previous
one has *outlasted* it. The fault then lies with the leader or its links. If the switch between all
nodes drops packets, or all links are equally slow, nobody outlasts anything, and the leader stays.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from nefia.base.clock import NodeClock, tick
from nefia.net.mesh import Mesh
from nefia.node.placement.round_trips import RoundTrips
from nefia.raft.core import Raft
from nefia.raft.quorum import majority

GAP_LEASES = 0.7
"""A majority that is silent for this fraction of a lease might have cost a leader its own."""


class LeaseTrial:
    """`newest_setback` returns what the leader announces now, or 0."""

    def __init__(
        self,
        raft: Raft,
        mesh: Mesh,
        round_trips: RoundTrips,
        clock: NodeClock,
        newest_setback: Callable[[], int],
        on_outlasted: Callable[[int], None],
    ) -> None:
        self._raft = raft
        self._mesh = mesh
        self._round_trips = round_trips
        self._clock = clock
        self._newest_setback = newest_setback
        self._on_outlasted = on_outlasted
        self._wanted = trio.Event()

    def begin(self) -> None:
        """Begin a trial, unless one is running."""
        self._wanted.set()

    async def run(self) -> None:
        while True:
            await self._wanted.wait()
            await self._try_while_there_are_setbacks()
            self._wanted = trio.Event()

    async def _try_while_there_are_setbacks(self) -> None:
        began_at = polled_at = self._clock.now()
        judged = 0
        has_held = False  # Nobody was watching during the first setback.
        while setback := self._newest_setback():
            if not self._poll(began_at, polled_at):
                has_held = False
            if setback > judged:
                if has_held:
                    self._on_outlasted(setback)
                judged = setback
                has_held = True
            polled_at = self._clock.now()
            await tick(self._clock, self._raft.options.heartbeat_interval)

    def _poll(self, began_at: float, polled_at: float) -> bool:
        """Ping the voters, and return whether a leader in this place would still have its lease."""
        raft = self._raft
        voters = raft.log.configuration.voters | {raft.node_id}
        others = sorted(voters - {raft.node_id})
        for peer in others:
            self._round_trips.ping(peer)
        since = self._clock.now() - GAP_LEASES * raft.options.leader_lease
        heard = {peer for peer, at in self._mesh.poll().items() if max(at, began_at) >= since}
        timely = [peer for peer in others if peer in heard and self._is_near(peer, began_at)]
        has_stood_still = polled_at < since
        return not has_stood_still and 1 + len(timely) >= majority(voters)

    def _is_near(self, peer: str, began_at: float) -> bool:
        """A steady stream of answers keeps up no lease if each of them is late."""
        if not self._round_trips.can_measure(peer):
            return True
        seconds = self._round_trips.seconds_to(peer, began_at)
        if seconds is None:
            # The first answer is on its way. It has taken this long so far.
            seconds = self._clock.now() - began_at
        return seconds <= self._raft.options.round_trip_limit
