"""The leader's verdict on whether a member is unreachable or ineligible.

A dead member cannot report that itself, and a follower sees only its own links.
"""

from collections.abc import Callable, Iterator

from nefia.api import history as events
from nefia.api.eligibility import is_only_installing
from nefia.api.faults import unreachable
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit
from nefia.api.status import Status
from nefia.base.clock import NodeClock
from nefia.node.cluster import followers
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.state.cluster.conditions import LocatedCondition

SILENT_TIMEOUTS = 5
"""A member is unreachable after this many heartbeat timeouts, which is longer than a restart."""
STOPPED_SECONDS = 180.0
"""A member whose daemon was stopped alerts only after this long: an upgrade or a reboot is over."""
MAINTENANCE_SECONDS = 3600.0
"""A drained member alerts only after this long, however it was switched off."""
RESUMED_SECONDS = 15.0
"""A script resumes a member as soon as its daemon has started. It then gets this long to answer."""
LACKING_SECONDS = 10.0
"""A new service reaches the members one by one. Lacking it is a fault only after this long, and so
is a stalled disk."""


class MemberFaults:
    """Judges the members for one leadership. `read_facts` is that of `Conditions`."""

    def __init__(
        self, raft: Raft, health: MemberHealth, clock: NodeClock, read_facts: Callable[[], Status]
    ) -> None:
        self._raft = raft
        self._health = health
        self._clock = clock
        self._read_facts = read_facts
        self._unfit_since: dict[str, float] = {}
        self._silent_since: dict[str, float] = {}
        self._excused_until: dict[str, float] = {}
        """For each member whose silence is planned, when it alerts anyway."""
        self._stopped: set[str] = set()
        """The silent members that have said goodbye. Their links forget that too early: when the
        daemon connects again, and before it has answered."""

    def alive(self) -> frozenset[str]:
        """Return the members that answer, if only to say that their disks have stalled."""
        return followers.answering(self._raft, self._clock.now()) | self._health.stalled

    def holding(self) -> Iterator[LocatedCondition]:
        alive = self.alive()
        self._silent_since = {it: at for it, at in self._silent_since.items() if it not in alive}
        self._excused_until = {it: at for it, at in self._excused_until.items() if it not in alive}
        self._stopped -= alive
        for node_id in sorted(self._raft.log.configuration.ids):
            if node_id not in alive:
                yield self._unreachable(node_id)
            elif unfit := self._unfit(node_id):
                yield unfit

    def is_fit(self, node_id: str) -> bool:
        """Return whether the member has shown that it is eligible, or would be without a drain."""
        health = self._health
        eligibility = self._raft.eligibility.get(node_id, UNKNOWN)
        is_sound = eligibility.ability.is_eligible or eligibility.lacks_only_role
        if eligibility.ability is Ability.DRAINED:
            report = health.report_of(node_id)
            lacks_services = report is None or bool(health.missing_services(report))
            is_sound = not (lacks_services or health.has_failed(node_id))
        return is_sound and health.is_examined(node_id) and node_id not in health.stalled

    def _unreachable(self, node_id: str) -> LocatedCondition:
        limit = SILENT_TIMEOUTS * self._raft.options.heartbeat_timeout
        links = {each.id: each for each in self._read_facts().evidence.peers}
        fault = unreachable(links[node_id]) if node_id in links else MemberUnreachable(node_id)
        now = self._clock.now()
        since = self._silent_since.setdefault(node_id, now)
        if fault.is_stopped:
            self._stopped.add(node_id)
        if seconds := self.excused_seconds(node_id):
            self._excused_until[node_id] = min(since + seconds, now + RESUMED_SECONDS)
        return LocatedCondition(
            condition=fault.coded(),
            node_id=node_id,
            subject=(node_id,),
            event=events.Unreachable(limit),
            is_lasting=node_id in followers.silent(self._raft, now, limit),
            alerts=now >= self._excused_until.get(node_id, now),
        )

    def excused_seconds(self, node_id: str) -> float:
        """Return for how long the member may be away without an alert, since that is planned."""
        if node_id in self._health.placement.drained:
            return MAINTENANCE_SECONDS
        return STOPPED_SECONDS if node_id in self._stopped else 0.0

    def _unfit(self, node_id: str) -> LocatedCondition | None:
        report = self._health.report_of(node_id)
        eligibility = self._raft.eligibility.get(node_id, UNKNOWN)
        is_as_intended = eligibility.lacks_only_role or is_only_installing(eligibility.cause)
        is_fault = eligibility.ability is Ability.UNFIT and not is_as_intended
        cause = eligibility.cause if is_fault else None
        if report is None or not (cause or node_id in self._health.stalled):
            self._unfit_since.pop(node_id, None)
            return None
        now = self._clock.now()
        since = self._unfit_since.setdefault(node_id, now)
        has_failed = cause is not None and self._health.has_failed(node_id)
        cause = cause or self._health.why_stalled(node_id)
        return LocatedCondition(
            condition=NodeUnfit(node_id, cause.coded()).coded(),
            node_id=node_id,
            subject=(node_id,),
            event=events.Unfit(cause),
            is_lasting=has_failed or now >= since + LACKING_SECONDS,
            alerts=True,
        )
