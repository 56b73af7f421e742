"""The leader's view of its followers: which answer, have caught up, and could run the services."""

from collections.abc import Iterator

from nefia.base.errors import CannotServe
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN

CAUGHT_UP_ENTRIES = 64
"""A voter that lags by at most this many entries can become the leader at once."""


def answering(raft: Raft, now: float) -> frozenset[str]:
    """Return the members that the leader has heard within a heartbeat timeout, and itself."""
    if raft.leader is None:
        return frozenset()
    since = now - raft.options.heartbeat_timeout
    heard = {node_id for node_id, it in raft.leader.progress.items() if it.heard_at >= since}
    return frozenset(heard | {raft.node_id})


def silent(raft: Raft, now: float, seconds: float) -> Iterator[str]:
    """Yield the members that have been silent for `seconds` during this leader's term."""
    leader = raft.leader
    if leader is None or not leader.may_change:
        return
    for node_id in sorted(raft.log.configuration.ids & leader.progress.keys()):
        progress = leader.progress[node_id]
        if now - max(progress.heard_at, progress.heard_since) > seconds:
            yield node_id


def counting(raft: Raft, now: float) -> frozenset[str]:
    """Return the answering members that count for a majority.

    A member does not count while corruption has made it forget its vote or the end of its log.
    """
    if raft.leader is None:
        return frozenset()
    return frozenset(filter(raft.leader.repairs.counts, answering(raft, now)))


def standing_still(raft: Raft) -> frozenset[str]:
    """Return the members that lag, and have long stored no entry (`monitors.standstills`)."""
    progress = raft.leader.progress if raft.leader else {}
    return frozenset(node_id for node_id, it in progress.items() if it.stuck_at == it.match_index)


def storing(raft: Raft, now: float) -> frozenset[str]:
    """Return the counting members, except those that stand still or whose disks have stalled."""
    if raft.leader is None:
        return frozenset()
    return counting(raft, now) - raft.leader.stalled_voters - standing_still(raft)


def caught_up(raft: Raft, now: float, enough: int | None = None) -> frozenset[str]:
    """Return the other voters that answer and have the log up to the index `enough`.

    By default they may lack the newest `CAUGHT_UP_ENTRIES` entries.
    """
    leader = raft.leader
    if leader is None:
        return frozenset()
    since = now - raft.options.leader_lease
    if enough is None:
        enough = max(raft.log.last_index - CAUGHT_UP_ENTRIES, 1)
    return frozenset(
        node_id
        for node_id, progress in leader.progress.items()
        if node_id in raft.log.configuration.voters
        and leader.repairs.counts(node_id)
        and not progress.is_stalled
        and progress.heard_at >= since
        and progress.match_index >= enough
    )


def late(raft: Raft, answers: int = 1) -> frozenset[str]:
    """Return the members whose recent answers have all come too late to renew a lease.

    A member counts only once the leader has timed that many `answers`.
    """
    if raft.leader is None:
        return frozenset()
    return frozenset(
        node_id
        for node_id, progress in raft.leader.progress.items()
        if len(progress.answer_seconds) >= answers
        and min(progress.answer_seconds) > raft.options.round_trip_limit
    )


def eligible(raft: Raft, now: float, enough: int | None = None) -> set[str]:
    """Return the eligible nodes among the leader and the voters that have caught up."""
    voters = (caught_up(raft, now, enough) - standing_still(raft)) | {raft.node_id}
    return {voter for voter in voters if raft.eligibility.get(voter, UNKNOWN).ability.is_eligible}


def require_other_eligible(raft: Raft, now: float, node_id: str) -> None:
    """Raise CannotServe if that member is the only one that could run the services now."""
    if eligible(raft, now) == {node_id}:
        hint = (
            "run nefia cluster members -o wide to see why the others are not eligible, or add "
            "--force"
        )
        if any(each.lacks_only_role for each in raft.eligibility.values()):
            hint = "first give its role or its data to another node, as with patronictl switchover"
        raise CannotServe(f"{node_id} is the last node that can run the services", hint=hint)
