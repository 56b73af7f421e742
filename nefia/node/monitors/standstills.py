"""Finds the members that answer, but whose log or state does not advance.

Only the result is judged, so the cause does not matter: a refused entry, a snapshot that never
installs, or a bug.

* Only the leader knows that a member *does not store*. It names the member in its health report,
  so that the member warns too. That leaves the member eligible, since the fault may lie with the
  leader's own link, and the member may then be the very one to replace it.
* Only the member knows that it *does not apply*. It says so in its own report, and is then unfit.
"""

from collections.abc import Iterator

from attrs import define

from nefia.api.remarks import StatusWarning
from nefia.api.remarks.standstills import MemberNotApplying, MemberNotStoring
from nefia.node.cluster import followers
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.leader import Leader
from nefia.raft.progress import Mode

STANDSTILL_SECONDS = 10.0
"""This is longer than the slowest working disk needs for a write."""
SNAPSHOT_SECONDS = 60.0
"""The limit for a member that is being sent a snapshot, which shows no progress until its end."""


@define
class _Wait:
    """A log or a state has stood at `index` for `seconds`, although there were further entries."""

    index: int
    seconds: float = 0.0


class Standstills:
    """Call `look` at regular intervals."""

    def __init__(self, health: MemberHealth) -> None:
        self._health = health
        self._raft = health.replica.raft
        self._to_store: dict[str, _Wait] = {}
        self._to_apply = _Wait(0)

    def look(self, now: float, interval_seconds: float) -> None:
        leader = self._raft.leader
        if leader is not None:
            self._look_at_followers(leader, now, interval_seconds)
        else:
            self._to_store = {}
        self._look_at_own_state(interval_seconds)
        self._health.update(
            not_storing=tuple(sorted(followers.standing_still(self._raft))),
            is_not_applying=self._to_apply.seconds >= STANDSTILL_SECONDS,
        )

    def _look_at_followers(self, leader: Leader, now: float, interval_seconds: float) -> None:
        # Silence, a stalled disk and a corrupt log have warnings of their own.
        judged = followers.storing(self._raft, now) - leader.repairs.repairing
        waits = {}
        for node_id, progress in leader.progress.items():
            if progress.match_index >= self._raft.log.last_index:
                continue
            wait = self._to_store.get(node_id)
            if wait is None or wait.index != progress.match_index:
                wait = _Wait(progress.match_index)
            elif node_id in judged:
                wait.seconds += interval_seconds
            waits[node_id] = wait
            limit = SNAPSHOT_SECONDS if progress.mode is Mode.SNAPSHOT else STANDSTILL_SECONDS
            if wait.seconds >= limit:
                progress.stuck_at = wait.index
        self._to_store = waits

    def _look_at_own_state(self, interval_seconds: float) -> None:
        applied = self._health.replica.applier.machine.applied_index
        is_behind = applied < self._raft.commit_index and self._raft.hard_state.repair is None
        if is_behind and applied == self._to_apply.index:
            self._to_apply.seconds += interval_seconds
        else:
            self._to_apply = _Wait(applied)

    def warnings(self) -> Iterator[StatusWarning]:
        health = self._health
        for node_id in sorted([health.node_id, *health.connected()]):
            if node_id in health.not_storing:
                yield MemberNotStoring(node_id)
            report = health.report_of(node_id)
            if report and report.is_not_applying:
                yield MemberNotApplying(node_id)
