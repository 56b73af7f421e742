"""Compares the members' wall clocks. Each member sends its time in its handshake, the `Welcome`.

A WireGuard peer refuses a handshake whose timestamp is older than the last one that it has seen. So
a new hub cannot call its clients until its clock has passed that of the hub before it. And a
scheduled job must not start because one clock says so.
"""

from collections.abc import Callable, Iterable, Iterator

import structlog

from nefia.api.remarks import Remark
from nefia.api.remarks.node import ClocksDiffer, ClocksStrandClients
from nefia.base.clock import NodeClock
from nefia.net.handshake import Welcome
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.quorum import majority

MAX_CLOCK_DIFFERENCE_MS = 100
"""A skew up to this is not logged."""
NOTICE_MS = 1000
HARMFUL_MS = 5000
"""WireGuard retries a handshake after this long, so a smaller skew costs at most one retry."""
WARN_AFTER = 2
"""The skew must show in this many welcomes in a row."""
AGREED_SECONDS = 60
"""Clocks that are this close agree on the time for a schedule, which counts in minutes."""

_log = structlog.get_logger("nefia.node")


class ClockSkewMonitor:
    """Knows how far each peer's clock is from this node's, and logs each episode of skew."""

    def __init__(self) -> None:
        self._times_off: dict[str, int] = {}
        """How many times in a row each peer's clock has differed."""
        self._last_ms: dict[str, int] = {}
        self.ahead_ms: dict[str, int] = {}
        """How far each peer's clock is ahead, by the smaller of the last two readings."""

    def check(self, welcome: Welcome, *, utc_ms: int, round_trip_seconds: float) -> None:
        """Compare the time in `welcome` with `utc_ms`, which is this node's wall clock now.

        The peer read its clock at some moment of the round trip, so a time that lies within the
        round trip is no evidence of skew.
        """
        if not welcome.utc_ms:
            return
        peer = welcome.node_id
        by_ms = welcome.utc_ms - utc_ms
        if by_ms < 0:
            by_ms = min(0, by_ms + round(round_trip_seconds * 1000))
        # Skew usually needs two readings. A harmful first reading counts at once, because a node
        # that has just booted with a wrong clock must not take over meanwhile.
        assumed_ms = by_ms if abs(by_ms) > HARMFUL_MS else 0
        before_ms = self._last_ms.get(peer, assumed_ms)
        self.ahead_ms[peer] = min(by_ms, before_ms, key=abs)
        self._last_ms[peer] = by_ms
        times = self._times_off.pop(peer, 0) + 1
        if abs(by_ms) > MAX_CLOCK_DIFFERENCE_MS:
            self._times_off[peer] = times
            if times == WARN_AFTER:
                hint = "synchronize both clocks with NTP"
                _log.warning("clocks_differ", peer=peer, by_ms=by_ms, hint=hint)


class ClockJudge:
    """Draws the conclusions from the skew: for the status, and for this node's health report."""

    def __init__(self, skew: ClockSkewMonitor, raft: Raft, health: MemberHealth) -> None:
        self._skew = skew
        self._raft = raft
        self._health = health
        self._is_needed = False

    def set_needed(self, *, is_needed: bool) -> None:
        """Note whether the clients of some service rely on the leader's clock."""
        self._is_needed = is_needed
        self.report()

    def report(self) -> None:
        """Report this node's clock if it is far from those of a majority that agrees.

        Without such a majority nobody knows which clock is wrong, and the report stays as it is.
        """
        error_ms = self._own_error_ms() if self._is_needed else 0
        if error_ms is not None:
            # A clock near the limit must not make the node's rank flap.
            limit = HARMFUL_MS / 2 if self._health.own.clock_ahead_s else HARMFUL_MS
            ahead_s = round(error_ms / 1000) if abs(error_ms) > limit else 0
            self._health.update(clock_ahead_s=ahead_s)

    def _own_error_ms(self) -> int | None:
        """Return how far this node's clock is ahead of the nearest majority whose clocks agree.

        If the two other voters are 8 s and 9 s ahead, the result is -8 s. It is None if no
        majority agrees.
        """
        voters = self._raft.log.configuration.voters
        if not voters:
            return None
        ordered = sorted(ms for node_id, ms in self._clocks().items() if node_id in voters)
        # Each pair is the earliest and the latest clock of a majority.
        majorities = zip(ordered, ordered[majority(voters) - 1 :], strict=False)
        errors = []
        for earliest, latest in majorities:
            if latest - earliest > HARMFUL_MS:
                continue
            if earliest > 0:
                errors.append(-earliest)
            elif latest < 0:
                errors.append(-latest)
            else:
                errors.append(0)
        return min(errors, key=abs, default=None)

    def _clocks(self) -> dict[str, int]:
        """Return how far ahead the clock of each connected member is. This node's is at 0."""
        known = self._skew.ahead_ms
        others = {peer: known[peer] for peer in self._health.connected() if peer in known}
        return {self._health.node_id: 0} | others

    def remarks(self) -> Iterator[Remark]:
        """Name the two clocks that are furthest apart. A witness's clock affects no client."""
        clocks = self._clocks()
        servers = {}
        for node_id, ahead_ms in clocks.items():
            report = self._health.report_of(node_id)
            if report and report.may_lead:
                servers[node_id] = ahead_ms
        behind, ahead, by_ms = _extremes(servers)
        if self._is_needed and by_ms > HARMFUL_MS:
            yield ClocksStrandClients(behind, ahead, round(by_ms / 1000))
            return
        behind, ahead, by_ms = _extremes(clocks)
        if by_ms > NOTICE_MS:
            yield ClocksDiffer(behind, ahead, round(by_ms / 1000))


class AgreedTime:
    """The time of day by the clocks of a majority of the voters."""

    def __init__(
        self, raft: Raft, health: MemberHealth, clock: NodeClock, utc_ms: Callable[[], int]
    ) -> None:
        self._raft = raft
        self._health = health
        self._clock = clock
        self._utc_ms = utc_ms
        self._offsets: dict[str, float] = {}
        """Each peer's Unix time minus this node's monotonic time. Unlike `ahead_ms`, it stays right
        when this node's own wall clock jumps."""

    def note(self, welcome: Welcome) -> None:
        if welcome.utc_ms:
            self._offsets[welcome.node_id] = welcome.utc_ms / 1000 - self._clock.now()

    def now(self) -> float | None:
        """Return Unix seconds, or None if no majority agrees."""
        monotonic = self._clock.now()
        peers = (peer for peer in self._health.connected() if peer in self._offsets)
        times = {peer: self._offsets[peer] + monotonic for peer in peers}
        times[self._health.node_id] = self._utc_ms() / 1000
        voters = self._raft.log.configuration.voters
        if not voters:
            return None
        return agreed_time((it for name, it in times.items() if name in voters), majority(voters))


def agreed_time(times: Iterable[float], needed: int) -> float | None:
    """Return the latest time that `needed` clocks have reached, if those also agree."""
    ordered = sorted(times)
    majorities = zip(ordered, ordered[needed - 1 :], strict=False)
    return max(
        (first for first, last in majorities if last - first <= AGREED_SECONDS), default=None
    )


def _extremes(clocks: dict[str, int]) -> tuple[str, str, int]:
    """Return the node that is furthest behind, the one furthest ahead, and their distance in ms."""
    if not clocks:
        return "", "", 0
    behind = min(clocks, key=clocks.__getitem__)
    ahead = max(clocks, key=clocks.__getitem__)
    return behind, ahead, clocks[ahead] - clocks[behind]
