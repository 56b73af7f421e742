"""Lets every member try out whether it could keep a lease, while the leader keeps losing its own.

Once the leader announces a setback (`results`), each member pings the voters as often as a leader
would. When the next setback is announced, a member that has had a majority ever since the previous
one has *outlasted* it. The cause then lies with the leader or its links. If the switch between all
nodes drops packets, or all links are equally slow, nobody outlasts anything, and the leader stays.

Suppose that two servers pause now and then, as overcommitted virtual machines do. Three things keep
the lead from going back and forth between them:

* Their witness outlasts every pause, but would only pass the lead on. So it passes the trial only
  if it has also heard the server that would get the lead from it, without a break.
* One server may be spared for a while, by luck. So each recent strike against a member, such as a
  resignation, adds one to the setbacks that it has to outlast in a row.
* A member withdraws its result at its next break.
"""

from collections import Counter
from collections.abc import Callable

import trio

from nefia.base.clock import NodeClock, tick
from nefia.net.mesh import Mesh
from nefia.node.placement.findings import Findings
from nefia.node.placement.member_health import MemberHealth
from nefia.node.placement.round_trips import RoundTrips
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.raft.quorum import majority

GAP_LEASES = 0.7
"""A majority that is silent for this fraction of a lease might have cost a leader its own."""


class LeaseTrial:
    """`on_result` gets each new value of `Reach.outlasted`."""

    def __init__(
        self,
        health: MemberHealth,
        mesh: Mesh,
        round_trips: RoundTrips,
        clock: NodeClock,
        findings: Findings,
        on_result: Callable[[int], None],
    ) -> None:
        self._health = health
        self._raft = health.replica.raft
        self._mesh = mesh
        self._round_trips = round_trips
        self._clock = clock
        self._findings = findings
        self._on_result = on_result
        self._outlasted = 0
        self._wanted = trio.Event()

    def begin(self) -> None:
        """Begin a trial, unless one is running."""
        self._wanted.set()

    async def run(self) -> None:
        while True:
            await self._wanted.wait()
            await self._try_while_there_are_setbacks()
            self._report(0)
            self._wanted = trio.Event()

    async def _try_while_there_are_setbacks(self) -> None:
        began_at = self._clock.now()
        polled_at = began_at
        judged = 0
        # How many setbacks have been announced since each voter's last break.
        announced: Counter[str] = Counter()
        while setback := self._findings.newest_setback():
            steady = self._poll(began_at, polled_at)
            announced = Counter({voter: announced[voter] for voter in steady})
            if setback > judged:
                judged = setback
                announced.update(self._health.members)
            self._report(judged if self._has_passed(announced) else 0)
            polled_at = self._clock.now()
            await tick(self._clock, self._raft.options.heartbeat_interval)

    def _report(self, outlasted: int) -> None:
        if outlasted != self._outlasted:
            self._outlasted = outlasted
            self._on_result(outlasted)

    def _has_passed(self, announced: Counter[str]) -> bool:
        def has_outlasted_enough(voter: str) -> bool:
            outlasted = announced[voter] - 1  # The first one was over when it was announced.
            return outlasted > self._health.recent_strikes(voter)

        if not has_outlasted_enough(self._raft.node_id):
            return False
        return any(map(has_outlasted_enough, self._servers_after_resignation()))

    def _servers_after_resignation(self) -> list[str]:
        """Return the voters that might run the services if the leader resigned for this node."""
        raft = self._raft
        voters = raft.log.configuration.voters.intersection(self._health.connected())
        abilities = {
            voter: min(raft.eligibility.get(voter, UNKNOWN).ability, Ability.SUSPECT)
            for voter in (voters - {raft.leader_id}) | {raft.node_id}
        }
        best = max(abilities.values())
        if abilities[raft.node_id] == best:
            return [raft.node_id]
        return [voter for voter, ability in abilities.items() if ability == best]

    def _poll(self, began_at: float, polled_at: float) -> list[str]:
        """Ping the voters. Return this node and those that answer in time, if they are a majority.

        A leader in this place would then still have its lease.
        """
        raft = self._raft
        voters = raft.log.configuration.voters | {raft.node_id}
        others = sorted(voters - {raft.node_id})
        for peer in others:
            self._round_trips.ping(peer)
        since = self._clock.now() - GAP_LEASES * raft.options.leader_lease
        heard = {peer for peer, at in self._mesh.poll().items() if max(at, began_at) >= since}
        # A voter with a stalled disk answers pings, but renews no lease in a term it cannot store.
        heard -= self._findings.self_reported_stalled
        timely = [peer for peer in others if peer in heard and self._is_near(peer, began_at)]
        has_stood_still = polled_at < since
        if has_stood_still or 1 + len(timely) < majority(voters):
            return []
        return [raft.node_id, *timely]

    def _is_near(self, peer: str, began_at: float) -> bool:
        """A steady stream of answers keeps up no lease if each of them is late."""
        if not self._round_trips.can_measure(peer):
            return True
        # A lease counts from a question, so a delay and a pause that are each harmless add up.
        confirmed_at = max(self._round_trips.confirmed_at(peer), began_at)
        if self._clock.now() >= confirmed_at + self._raft.options.leader_lease:
            return False
        seconds = self._round_trips.seconds_to(peer, began_at)
        if seconds is None:
            # The first answer is on its way. It has taken this long so far.
            seconds = self._clock.now() - began_at
        return seconds <= self._raft.options.round_trip_limit
