"""Writes one record for each failover or switchover, with its cause and the services' downtime.

No two wall clocks are compared. Every member notes when it last knew that all services ran, and
tells the next leader how long ago that was. The old leader knows it exactly. If it is gone, the
downtime counts from the last heartbeat that any member received from it. If a failed check has
stopped the services, the old leader counts from its first failure.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress

import structlog
import trio
from attrs import define, frozen
from msgspec.structs import replace

from nefia.api.history import (
    Elected,
    Failover,
    Happening,
    LastFailover,
    Resigned,
    ServicesRunning,
    Switchover,
)
from nefia.api.remarks import Cause, causes
from nefia.base.clock import sleep
from nefia.base.errors import NefiaError
from nefia.base.text import format_instant, is_printable
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.node.history import RETRY_SECONDS, EventRecorder
from nefia.node.leader_services import LeaderServices
from nefia.node.outages.attendance import devices_back
from nefia.node.placement.member_health import MemberHealth
from nefia.state.cluster.events import what_happened
from nefia.state.limits import MAX_TIME_MS
from nefia.state.records import Event

ASK_SECONDS = 0.5
PATIENCE_SECONDS = 60.0
"""If the services do not all run this long after their start, the record is written anyway."""
DEVICES_SECONDS = 15.0
"""The record waits at most this long for the devices' answers, once the services run."""
BRIEF_RUN_SECONDS = 2.0
"""If a service fails again this soon, the outage has not ended. A command without `ready` counts
as running from its start, even if it exits before it serves anybody."""
REACTION_SECONDS = 5.0
"""If the services stop this soon after a check has found an outage, they stop because of it.
Otherwise the check has moved nothing, as when all nodes lack one network for days."""
CONGESTED_LEASES = 0.4
"""A link is congested if packets wait for this fraction of the lease. The lease ends at 0.8, but
the kernel's average lags behind a queue that grows."""

_log = structlog.get_logger("nefia.node")


@frozen
class LastSeenRequest:
    """Asks when the member last knew that the services ran, in a term before `term`."""

    term: int


@frozen
class LastSeen:
    """The answer. The times are on the clock of that term's leader. A `term` of 0 means never."""

    term: int = 0
    node_id: str = ""
    seen_ms: int = 0
    now_ms: int = 0
    """`seen_ms` plus the time that has passed since, by the clock of the member that answers."""
    is_exact: bool = False
    """The member ran the services itself."""

    def __attrs_post_init__(self) -> None:
        if not (0 <= self.seen_ms <= self.now_ms and is_printable(self.node_id)):
            raise ValueError("the times or the node of a sighting are invalid")


LAST_SEEN = Call(17, LastSeenRequest, LastSeen, max_bytes=256)


@define
class _Sighting:
    """The last moment at which this node knew that all services ran in one term."""

    node_id: str
    at: float = 0.0
    cluster_ms: int = 0
    is_open: bool = True
    """They may still run."""


@frozen
class _Outage:
    """The services run, but a check has failed often enough to show that they do not work."""

    began_at: float
    confirmed_at: float


class FailoverRecorder:
    """Start `run` on every node, and `record` in the leadership scope."""

    def __init__(
        self,
        history: EventRecorder,
        member_health: MemberHealth,
        services: Callable[[], LeaderServices],
        calls: Calls,
        queue_seconds: Callable[[], Mapping[str, float]],
    ) -> None:
        self._queue_seconds = queue_seconds
        self._history = history
        self._replica = history.replica
        self._clock = history.clock
        self._member_health = member_health
        self._services = services
        self._calls = calls
        self.is_pending = False
        """The record of this leader's takeover is still to come. An alert waits for it."""
        self._described_term = 0
        """The newest term that `record` has dealt with, so that it can tell a resumed one."""
        self._sightings: dict[int, _Sighting] = {}
        """By term. There are two, since the next leader asks when its own services already run."""
        self._before_run: _Sighting | None = None
        """When the services last went down here in this term, before their present run."""
        self._failed: set[str] = set()
        """The services that have failed here during the latest downtime."""
        self._waiting: dict[int, Failover] = {}
        """The record that waits for the devices, by its term. A lapse can cancel that wait."""
        self._outage: _Outage | None = None
        calls.serve(LAST_SEEN, lambda _, request: self._last_seen(request.term))

    # Every node.

    def services_up(self) -> None:
        """Note that all services run on this node."""
        raft = self._replica.raft
        if raft.leader is not None and self._member_health.own.serving_term != raft.term:
            self._before_run = self._sightings.get(raft.term)
            self._see(raft.term, raft.node_id, self._clock.now())
            self._member_health.update(serving_term=raft.term)
            self._outage = None

    def note_outage(self, since: float) -> None:
        """Note that the services have not worked `since` then. They are probably about to stop."""
        now = self._clock.now()
        if self._outage and now - self._outage.confirmed_at < REACTION_SECONDS:
            since = min(since, self._outage.began_at)  # Two checks have found the same outage.
        self._outage = _Outage(began_at=since, confirmed_at=now)

    def services_down(self, since: float, *, failed: Collection[str] = ()) -> None:
        """Note that they do not all run here. `since` is in the past if this process was frozen.

        `failed` names the services that are down through a failure, and not for a planned stop.
        """
        if term := self._member_health.own.serving_term:
            if self._outage and since - self._outage.confirmed_at < REACTION_SECONDS:
                since = min(since, self._outage.began_at)
            up_since = self._sightings[term].at
            since = max(since, up_since)
            has_failed_again = any(name in self._failed for name in failed)
            if has_failed_again and self._before_run and since - up_since < BRIEF_RUN_SECONDS:
                since = self._before_run.at
            self._see(term, self._replica.raft.node_id, since).is_open = False
            self._member_health.update(serving_term=0)
            self._failed.clear()
        self._failed.update(failed)

    def _see(self, term: int, node_id: str, at: float) -> _Sighting:
        now = self._clock.now()
        cluster_ms = max(0, self._replica.cluster_ms(now) - round((now - at) * 1000))
        sighting = self._sightings[term] = _Sighting(node_id, at, cluster_ms)
        self._sightings = dict(sorted(self._sightings.items())[-2:])
        return sighting

    async def run(self) -> None:
        """Follow the services of other leaders, until cancelled."""
        self._replica.observers.append(self._observe)
        while True:
            await self._member_health.changed.wait()
            self._observe()

    def _observe(self) -> None:
        """Advance the sighting of another leader with its heartbeats, until its services stop."""
        raft = self._replica.raft
        report = self._member_health.report_of(raft.leader_id or "")
        serves = report is not None and report.serving_term == raft.term
        for term, last in list(self._sightings.items()):
            if not last.is_open or last.node_id == raft.node_id:
                continue
            if raft.leader_id is None:  # No later leader has been heard yet.
                self._see(term, last.node_id, max(last.at, raft.heard_at))
            elif term != raft.term:
                last.is_open = False
            elif not serves:
                self._see(term, last.node_id, self._clock.now()).is_open = False
        if serves and raft.leader_id not in (None, raft.node_id) and math.isfinite(raft.heard_at):
            self._see(raft.term, raft.leader_id or "", raft.heard_at)

    def _last_seen(self, before_term: int) -> LastSeen:
        term = max((each for each in self._sightings if each < before_term), default=0)
        if not term:
            return LastSeen()
        last = self._sightings[term]
        is_exact = last.node_id == self._replica.raft.node_id and not last.is_open
        now_ms = last.cluster_ms + round((self._clock.now() - last.at) * 1000)
        return LastSeen(term, last.node_id, last.cluster_ms, now_ms, is_exact)

    def last(self) -> LastFailover | None:
        """Return the newest record in the history, for the status."""
        event = _newest(self._events(), Failover)
        if event is None or not isinstance(what := what_happened(event), Failover):
            return None
        return LastFailover(
            at=format_instant(event.utc_ms),
            old=what.old,
            new=what.new,
            downtime_ms=what.downtime_ms,
            detail=str(what),
            causes=[cause.coded() for cause in what.causes],
            devices=what.devices,
        )

    def _events(self) -> list[Event]:
        return self._replica.applier.machine.history_after(0)

    # The leader.

    async def record(self, term: int) -> None:
        """Record how the services come to run here, each time that this node leads `term`."""
        health = self._member_health
        queues = self._queue_seconds()  # They may be forgotten by the time that the services run.
        if term in self._waiting:
            await self._write(self._waiting.pop(term))
        if health.own.may_lead and not (health.own.services or health.placement.services):
            await self._lead_without_services()
        elif await self._is_described(term):
            await self._record_outage(term, queues)
        else:
            self.is_pending = True
            try:
                await self._record_takeover(term, queues)
            finally:
                self.is_pending = False

    async def _record_takeover(self, term: int, queues: Mapping[str, float]) -> None:
        """In a new term, wait until the services run here, and record from where they came."""
        await self._await_services(term)
        states = self._services().status()
        down = [each.name for each in states if each.wanted and each.state != "running"]
        is_up = term in self._sightings
        until = self._sightings[term].at if is_up else self._clock.now()
        sightings = await self._collect(term, until)
        node_id = self._replica.raft.node_id
        failover = describe(self._events(), sightings, node_id, term, [] if is_up else down)
        if failover is not None and not self._is_lone_restart(failover):
            await self._write(await self._completed(failover, term, until, queues))
        self._described_term = term

    def _is_lone_restart(self, failover: Failover) -> bool:
        """With other voters, an unknown downtime means that the whole cluster was down."""
        is_alone = len(self._replica.raft.log.configuration.voters) == 1
        return is_alone and failover.old == failover.new and failover.downtime_ms is None

    async def _is_described(self, term: int) -> bool:
        """A lapse may have cancelled the record, which may have been committed all the same."""
        await self._replica.inherited_state()
        last = _newest(self._events(), Failover)
        return term in (self._described_term, last and last.term)

    async def _record_outage(self, term: int, queues: Mapping[str, float]) -> None:
        """In a resumed term, record the lapse if it kept the services down as a failover would."""
        health = self._member_health
        raft = self._replica.raft
        last = self._sightings.get(term)
        if last is None or last.is_open:
            return
        while health.own.serving_term != term:
            await health.changed.wait()
        until = self._sightings[term].at
        seconds = until - last.at
        if seconds >= raft.options.heartbeat_timeout:
            lost = causes.LeadershipLost()
            failover = Failover(raft.node_id, raft.node_id, (lost,), round(seconds * 1000))
            await self._write(await self._completed(failover, term, until, queues))

    async def _completed(
        self, failover: Failover, term: int, until: float, queues: Mapping[str, float]
    ) -> Failover:
        """Add a congested link, and the devices' answers. The downtime has lasted `until` then."""
        failover = with_congestion(failover, queues, self._replica.raft.options.leader_lease)
        down_since = None if failover.downtime_ms is None else until - failover.downtime_ms / 1000
        since = -math.inf if down_since is None else down_since
        self._waiting = {term: failover}
        tunnels = await self._services().attendance(since, self._clock.now() + DEVICES_SECONDS)
        self._waiting = {}
        return replace(failover, devices=devices_back(tunnels, down_since))

    async def _write(self, failover: Failover) -> None:
        before = _newest(self._events(), Failover)
        _log.warning("failover", summary=str(failover))
        while not await self._history.record(failover):
            await sleep(self._clock, RETRY_SECONDS)
            if _newest(self._events(), Failover) != before:
                return  # It was committed after all.

    async def _lead_without_services(self) -> None:
        """Count the time without services as uptime, until cancelled. Some may be added later."""
        self.services_up()
        try:
            await trio.sleep_forever()
        finally:
            self.services_down(self._clock.now())

    async def _await_services(self, term: int) -> None:
        """Wait until all services have run here, or the tenure has had its time."""
        health = self._member_health
        while not self._services().is_serving:
            await health.changed.wait()
        with self._clock.deadline_scope(self._clock.now() + PATIENCE_SECONDS):
            while term not in self._sightings:
                await health.changed.wait()

    async def _collect(self, term: int, until: float) -> list[LastSeen]:
        """Ask all members. Each answer's `now_ms` is moved back to `until`."""
        found: list[LastSeen] = []

        def add(seen: LastSeen) -> None:
            now_ms = max(seen.seen_ms, seen.now_ms - round((self._clock.now() - until) * 1000))
            found.append(LastSeen(seen.term, seen.node_id, seen.seen_ms, now_ms, seen.is_exact))

        async def ask(peer: str) -> None:
            with suppress(NefiaError):
                add(await self._calls.ask(peer, LAST_SEEN, LastSeenRequest(term), ASK_SECONDS))

        add(self._last_seen(term))
        with self._clock.deadline_scope(self._clock.now() + ASK_SECONDS):
            async with trio.open_nursery() as nursery:
                for peer in self._member_health.connected():
                    nursery.start_soon(ask, peer)
        return [each for each in found if 0 < each.term < term]


def describe(
    events: Sequence[Event], sightings: Sequence[LastSeen], to: str, term: int, down: Sequence[str]
) -> Failover | None:
    """Return the record of the leader `to` of `term`, or None if no services have moved to it.

    `down` are the services that do not run yet.
    """
    earlier = [each for each in events if each.term < term]
    ran = _newest(earlier, ServicesRunning)
    recorded = _newest(earlier, Failover)
    newest_term = max([ran.term if ran else 0, *(each.term for each in sightings)])
    sightings = [each for each in sightings if each.term == newest_term]
    leaders = [(each.term, each.node_id) for each in (*sightings, ran, recorded) if each]
    if not leaders:
        return None
    old_term, old = max(leaders)
    return Failover(
        old=old,
        new=to,
        causes=_causes(events, old_term),
        downtime_ms=_downtime_ms(sightings) if sightings else None,
        down=tuple(down),
    )


def with_congestion(failover: Failover, queues: Mapping[str, float], lease: float) -> Failover:
    """Put a congested link before the causes, if it can explain them.

    `queues` are the new leader's, by peer. If the services have moved, only its link to the old
    leader counts.
    """
    peers = [*queues] if failover.old == failover.new else [failover.old]
    seconds, peer = max(((queues.get(each, 0.0), each) for each in peers), default=(0.0, ""))
    if seconds < CONGESTED_LEASES * lease or not _is_silence(failover.causes[0]):
        return failover
    congested = causes.LinkCongested(failover.new, peer, round(seconds, 2))
    return replace(failover, causes=(congested, *failover.causes))


def _is_silence(cause: Cause) -> bool:
    """Return whether late packets can have led to this cause of a failover."""
    match cause:
        case causes.ByResignation():
            return _is_silence(cause.cause)
        case causes.NoHeartbeat() | causes.LeadershipLost() | causes.LeaderGaveUp():
            return True
        case causes.MajoritySilent() | causes.MajorityReturned() | causes.TenureExpired():
            return True
    return isinstance(cause, causes.CannotCommit)


def _downtime_ms(sightings: Sequence[LastSeen]) -> int:
    """A member that was partitioned saw the services too early, and one that was frozen read its
    last heartbeat too late. Neither can make `seen_ms` or `now_ms` too large."""
    sightings = [each for each in sightings if each.is_exact] or sightings
    return min(max(e.now_ms for e in sightings) - max(e.seen_ms for e in sightings), MAX_TIME_MS)


def _causes(events: Sequence[Event], old_term: int) -> tuple[Cause, ...]:
    """Return why the leadership of `old_term` has ended, and any later one that failed."""
    found: list[Cause] = []
    term = old_term
    is_planned = False
    since = [(each.term, what_happened(each)) for each in events if each.term >= old_term]
    resignations = {at: what.cause for at, what in since if isinstance(what, Resigned)}
    for at, what in since:
        if isinstance(what, Switchover) and at == term:
            is_planned = True
            found = found or [causes.BySwitchover(what.cause)]
        elif isinstance(what, Elected) and at > term:
            if at in resignations:
                found.append(causes.ByResignation(resignations[at]))
            elif not is_planned or isinstance(what.cause, causes.LeaderSilent | causes.LeaderEnded):
                found.append(_unplanned(what.cause))
            term = at
            is_planned = False
    distinct = [cause for number, cause in enumerate(found) if cause not in found[:number]]
    return tuple(distinct[:2]) or (causes.NoHeartbeat(),)


def _unplanned(campaign: Cause) -> Cause:
    """Return the cause of a failover from that of the successor's campaign."""
    match campaign:
        case causes.LeaderSilent():
            return causes.NoHeartbeat()
        case causes.NoLeaderKnown() | causes.FirstLeader() | causes.AfterRecovery():
            return causes.LeadershipLost()
    return campaign


def _newest(events: Sequence[Event], what: type[Happening]) -> Event | None:
    kind = what.kind()
    return next((each for each in reversed(events) if each.kind == kind), None)
