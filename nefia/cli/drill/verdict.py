"""Evaluates a drill's evidence: the downtime, and whether each guarantee held. It does no I/O."""

import itertools
import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from attrs import asdict, frozen
from msgspec import to_builtins

from nefia.api.history import DevicesBack
from nefia.api.remarks import Cause
from nefia.api.remarks.causes import LeaderEnded, LeaderSilent

BY_HAND = {"kill": ("killed", LeaderEnded), "freeze": ("frozen", LeaderSilent)}
"""For each manual drill: the operator's action, and the cause of the election that proves it."""
SHOWN_NUMBERS = 5
"""The most missing or duplicated writes that a finding lists."""


@frozen
class TermLeader:
    """The leader of one term."""

    node_id: str
    term: int


@frozen
class Acknowledged:
    """An acknowledged write: its number, and the time in seconds on the monotonic clock."""

    number: int
    at: float


@frozen
class AckGap:
    """The interval between two consecutive acknowledgements."""

    began: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.began


@frozen
class NodeState:
    """A node's state at the end: its applied index and digest, and the numbers of its writes."""

    applied_index: int
    digest: str
    changes: tuple[int, ...]


@frozen
class Evidence:
    """Everything that a drill observed."""

    kind: str
    before: TermLeader
    after: TermLeader | None
    acted_at: float | None
    """When the leader was removed, or None if the operator did it manually."""
    acknowledged: Sequence[Acknowledged]
    claims: frozenset[tuple[int, str]]
    """Each term with a node that claimed to be its leader."""
    digests: Mapping[int, Mapping[str, str]]
    """For each applied index, the digests that were seen, each with a node that reported it."""
    nodes: Mapping[str, NodeState]
    services: tuple[str, ...]
    services_ran_at: float | None
    """When the last of `services` was running again, or None if that was not seen."""
    leader_index: int
    """The leader's last index at the end."""
    missing: tuple[str, ...]
    causes: Mapping[int, Cause]
    """The reason for the election in each term, from the history."""
    devices: DevicesBack | None = None
    """From the failover's record. None if no device was connected."""


@frozen
class DrillFinding:
    """The verdict on one guarantee."""

    promise: str
    """Scripts identify a finding in `-o json` by this text, so it must not change."""
    holds: bool | None
    """None if it cannot be checked from this machine, which does not fail the drill."""
    detail: str
    """The evidence for the verdict."""


@frozen
class DrillReport:
    """The result of a drill. Times are in milliseconds, or None if there was nothing to measure."""

    kind: str
    by_hand: bool
    before: TermLeader
    after: TermLeader | None
    acknowledged: int
    usual_ms: float | None
    gap_ms: float | None
    services: tuple[str, ...]
    services_gap_ms: float | None
    compared: tuple[str, ...]
    missing: tuple[str, ...]
    findings: tuple[DrillFinding, ...]
    devices: DevicesBack | None = None

    @property
    def passed(self) -> bool:
        return all(finding.holds is not False for finding in self.findings)

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"passed": self.passed, "devices": to_builtins(self.devices)}


def judge(seen: Evidence) -> DrillReport:
    gap = longest_gap(seen.acknowledged, seen.acted_at)
    return DrillReport(
        kind=seen.kind,
        by_hand=seen.acted_at is None,
        before=seen.before,
        after=seen.after,
        acknowledged=len(seen.acknowledged),
        usual_ms=_usual_ms(seen.acknowledged),
        gap_ms=_ms(gap.seconds) if gap and seen.after else None,
        services=seen.services,
        services_gap_ms=_services_gap_ms(seen, gap),
        compared=tuple(sorted(seen.nodes)),
        missing=seen.missing,
        findings=tuple(_findings(seen)),
        devices=seen.devices,
    )


def longest_gap(acknowledged: Sequence[Acknowledged], since: float | None) -> AckGap | None:
    """Return the longest gap that ended at or after `since`, or of all gaps if that is None."""
    times = [each.at for each in acknowledged]
    gaps = (AckGap(*pair) for pair in itertools.pairwise(times))
    late = (gap for gap in gaps if since is None or gap.ended >= since)
    return max(late, key=lambda gap: gap.seconds, default=None)


def _usual_ms(acknowledged: Sequence[Acknowledged]) -> float | None:
    pairs = itertools.pairwise(acknowledged)
    between = [later.at - earlier.at for earlier, later in pairs]
    return _ms(statistics.median(between)) if between else None


def _services_gap_ms(seen: Evidence, gap: AckGap | None) -> float | None:
    """Return the time from the leader's removal, or the last write before it, until all services
    ran."""
    began = gap.began if seen.acted_at is None and gap else seen.acted_at
    if not seen.services or seen.services_ran_at is None or began is None:
        return None
    return _ms(max(seen.services_ran_at - began, 0.0))


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 1)


def _findings(seen: Evidence) -> Iterator[DrillFinding]:
    if seen.acted_at is None:
        yield _check_manual_step(seen)
    yield _check_new_leader(seen)
    yield _check_exactly_once(seen)
    yield _check_one_leader(seen)
    yield _check_same_state(seen)
    if seen.services:
        running = seen.services_ran_at is not None
        detail = ", ".join(seen.services)
        yield DrillFinding("all services run again", running, detail)


def _check_manual_step(seen: Evidence) -> DrillFinding:
    """Check that the operator really killed or froze the leader, as the drill asked."""
    done, proof = BY_HAND[seen.kind]
    newer = [term for term in seen.causes if term > seen.before.term]
    cause = seen.causes[min(newer)] if newer else "nobody else was elected"
    return DrillFinding(
        f"{seen.before.node_id} was {done}, as you were told", isinstance(cause, proof), str(cause)
    )


def _check_new_leader(seen: Evidence) -> DrillFinding:
    promise = "another leader takes changes"
    after = seen.after
    if after is None:
        return DrillFinding(promise, False, "none was seen in time")
    if after.node_id == seen.before.node_id:
        again = f"{after.node_id} itself was elected again, in term {after.term}"
        return DrillFinding(promise, False, again)
    return DrillFinding(promise, True, f"{after.node_id} leads in term {after.term}")


def _check_exactly_once(seen: Evidence) -> DrillFinding:
    """Check each node that answers. Writes whose acknowledgement was lost may be present too."""
    promise = "every acknowledged change is there once"
    wanted = [each.number for each in seen.acknowledged]
    for node_id, node in sorted(seen.nodes.items()):
        held = Counter(node.changes)
        lost = [number for number in wanted if not held[number]]
        twice = [number for number, times in held.items() if times > 1]
        if lost:
            return DrillFinding(promise, False, f"{node_id} lacks {_some(lost)}")
        if twice:
            return DrillFinding(promise, False, f"{node_id} has more than once: {_some(twice)}")
    if not seen.nodes:
        return DrillFinding(promise, False, "no node could be asked")
    return DrillFinding(promise, True, f"{len(wanted)} on {_listed(seen.nodes)}")


def _check_one_leader(seen: Evidence) -> DrillFinding:
    by_term: dict[int, set[str]] = {}
    for term, node_id in seen.claims:
        by_term.setdefault(term, set()).add(node_id)
    for term, nodes in sorted(by_term.items()):
        if len(nodes) > 1:
            return DrillFinding("one leader a term", False, f"term {term}: {_listed(nodes)}")
    terms = ", ".join(f"{term}: {_listed(nodes)}" for term, nodes in sorted(by_term.items()))
    return DrillFinding("one leader a term", True, terms)


def _check_same_state(seen: Evidence) -> DrillFinding:
    promise = "all nodes hold the same"
    for index, holders in sorted(seen.digests.items()):
        if len(holders) > 1:
            nodes = ", ".join(f"{node} has {digest}" for digest, node in sorted(holders.items()))
            return DrillFinding(promise, False, f"at index {index} {nodes}")
    behind = [
        f"{node_id} has applied {node.applied_index} of {seen.leader_index}"
        for node_id, node in sorted(seen.nodes.items())
        if node.applied_index < seen.leader_index
    ]
    if behind or not seen.nodes:
        return DrillFinding(promise, False, "; ".join(behind) or "no node could be asked")
    if len(seen.nodes) == 1:
        return DrillFinding(promise, None, f"only {_listed(seen.nodes)} can be asked from here")
    return DrillFinding(promise, True, _listed(seen.nodes))


def _some(numbers: Sequence[int]) -> str:
    named = ", ".join(map(str, sorted(numbers)[:SHOWN_NUMBERS]))
    more = len(numbers) - SHOWN_NUMBERS
    return f"{named} and {more} more" if more > 0 else named


def _listed(nodes: Mapping[str, object] | set[str]) -> str:
    return ", ".join(sorted(nodes))
