"""Builds the JSON objects of `nefia cluster status` and `nefia cluster members`.

The status includes `evidence`, from which `diagnosis.why` explains why there is or is not a leader.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet

from msgspec.structs import asdict

from nefia.api import members as api
from nefia.api.eligibility import Fitness
from nefia.api.remarks.node import SlowVoters, WeightedCheckFails
from nefia.api.status import Election, Evidence, Healing, PeerLink, Status
from nefia.net.link import PeerStatus
from nefia.raft.configuration import Member
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN, Eligibility
from nefia.raft.quorum import majority


def status(
    raft: Raft,
    *,
    now: float,
    cluster_id: str,
    lineage: str,
    reachable: AbstractSet[str],
    stalled: AbstractSet[str],
    not_storing: AbstractSet[str],
    peers: Mapping[str, PeerStatus],
) -> Status:
    """Return the core of the status. `reachable` includes this node."""
    configuration = raft.log.configuration
    leader = configuration.get(raft.leader_id or "")
    voters = configuration.voters
    up = len((voters & reachable) - stalled - not_storing)
    state = raft.state_name
    return Status(
        node_id=raft.node_id,
        state=state,
        is_leader=state == "Leader",
        leader_id=raft.leader_id,
        leader_addr=leader.address if leader else None,
        term=raft.term,
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
        last_index=raft.log.last_index,
        feature_level=configuration.features,
        cluster_id=cluster_id or None,
        lineage=lineage or None,
        failure_tolerance=up - majority(voters) if voters else 0,
        healthy=(
            leader is not None
            and state != "Removed"
            and up == len(voters)
            and raft.hard_state.repair is None
        ),
        last_contact_ms=None if raft.leader else _ms(now - max(raft.heard_at, raft.led_until)),
        digest="",
        services=[],
        evidence=_evidence(raft, peers, stalled, not_storing, now),
    )


def lowered_priorities(raft: Raft, reachable: AbstractSet[str]) -> Iterator[WeightedCheckFails]:
    """Yield a notice for each member on which a weighted check fails."""
    for node_id, eligibility in sorted(raft.eligibility.items()):
        if eligibility.lowered_by and node_id in reachable:
            yield WeightedCheckFails(node_id, eligibility.lowered_by, eligibility.priority)


def slow_voters_warning(raft: Raft) -> SlowVoters | None:
    """Return a warning if this node leads and some voters always answer late."""
    slow = raft.leader.slow_voters if raft.leader else {}
    if not slow:
        return None
    took_ms = {voter: round(seconds * 1000) for voter, seconds in slow.items()}
    limit_ms = round(800 * raft.options.leader_lease)  # A renewal has 0.8 of the lease to arrive.
    return SlowVoters(took_ms, limit_ms)


def _evidence(
    raft: Raft,
    peers: Mapping[str, PeerStatus],
    stalled: AbstractSet[str],
    not_storing: AbstractSet[str],
    now: float,
) -> Evidence:
    configuration = raft.log.configuration
    since = raft.durability.in_flight_since
    return Evidence(
        voters=sorted(configuration.voters),
        learners=sorted(configuration.ids - configuration.voters),
        quorum=majority(configuration.voters) if configuration.voters else 0,
        may_lead=raft.options.may_lead,
        fitness=fitness_of(raft.eligibility.get(raft.node_id, UNKNOWN)),
        heartbeat_timeout_ms=round(raft.options.heartbeat_timeout * 1000),
        lease_left_ms=_ms(raft.lease_end - now) if raft.leader else None,
        may_resume=raft.lapse is not None,
        write_out_ms=None if since is None else _ms(now - since),
        healing=_healing(raft),
        healing_members=tuple(sorted(raft.leader.repairs.repairing)) if raft.leader else (),
        election=_election(raft),
        peers=[_peer(raft, peer, now) for peer in peers.values()],
        stalled=tuple(sorted(stalled)),
        not_storing=tuple(sorted(not_storing)),
    )


def fitness_of(eligibility: Eligibility) -> Fitness:
    cause = eligibility.cause
    return Fitness(
        fitness=eligibility.ability.name.lower(),
        priority=eligibility.priority,
        unfit_because=str(cause) if cause else None,
        cause=cause.coded() if cause else None,
        config_drift=eligibility.drift or None,
    )


def _healing(raft: Raft) -> Healing | None:
    repair = raft.hard_state.repair
    if repair is None:
        return None
    return Healing(raft.log.last_index + 1, None if repair.has_amnesia else repair.index)


def _election(raft: Raft) -> Election | None:
    tally = raft.election.tally
    if tally is None:
        return None
    kind, votes = tally
    return Election(
        kind=kind,
        granted=sorted(voter for voter, granted in votes.items() if granted),
        refused=sorted(voter for voter, granted in votes.items() if not granted),
        silent=sorted(raft.log.configuration.voters - votes.keys()),
    )


def _peer(raft: Raft, peer: PeerStatus, now: float) -> PeerLink:
    progress = raft.leader.progress.get(peer.peer) if raft.leader else None
    heard_at = progress.heard_at if progress else -math.inf
    return PeerLink(
        id=peer.peer,
        address=peer.address,
        connected=peer.lanes_up > 0,
        since_ms=round((now - peer.since) * 1000),
        heard_ms=_ms(now - heard_at),
        error=peer.error,
        said_goodbye=peer.said_goodbye,
        dials_in=peer.dials_in,
        parted=peer.parted,
    )


def _ms(seconds: float) -> int | None:
    """Convert to milliseconds. An infinite time, which means "never", becomes None."""
    return round(seconds * 1000) if math.isfinite(seconds) else None


def members(
    raft: Raft,
    *,
    now: float,
    reachable: AbstractSet[str],
    stalled: AbstractSet[str],
    starved: AbstractSet[str],
    estimate_ms: Callable[[str], int | None],
) -> list[api.Member]:
    """Return one object for each member, reachable or not, sorted by id.

    `estimate_ms` estimates when a learner will have caught up.
    """
    shown = [
        _member(raft, member, now, member.id in reachable | stalled)
        for member in raft.log.configuration.members
    ]
    for member in shown:
        if member.id in stalled & starved:
            member.lacks_cpu = True
        elif member.id in stalled:
            member.disk_stalled = True
        if not member.voter:
            member.estimate_ms = estimate_ms(member.id)
    return shown


def _member(raft: Raft, member: Member, now: float, reachable: bool) -> api.Member:
    local = member.id == raft.node_id
    shown = api.Member(
        id=member.id,
        address=member.address,
        state=_state(raft, member, reachable),
        local=local,
        voter=member.voter,
        reachable=reachable,
        last_contact_ms=0 if local else None,
        match_index=raft.log.last_index if local else None,
        lag=0 if local and raft.leader else None,
        feature_level=member.features,
        **asdict(fitness_of(raft.eligibility.get(member.id, UNKNOWN))),
    )
    if member.keys:
        shown.key = member.keys[-1]
    progress = raft.leader.progress.get(member.id) if raft.leader else None
    if progress is not None:
        shown.match_index = progress.match_index
        shown.lag = raft.log.last_index - progress.match_index
        shown.last_contact_ms = _ms(now - progress.heard_at)
    return shown


def _state(raft: Raft, member: Member, reachable: bool) -> str:
    if member.id == raft.node_id:
        return raft.state_name
    if member.id == raft.leader_id:
        return "Leader"
    if not reachable:
        return "Unreachable"
    return "Follower" if member.voter else "Learner"
