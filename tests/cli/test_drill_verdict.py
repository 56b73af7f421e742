"""A drill's verdict: its measurements, and that it notices each broken promise."""

from typing import Any

import pytest
from attrs import evolve

from nefia.api.remarks import Cause
from nefia.api.remarks.causes import FirstLeader, LeaderEnded, LeaderSilent, Requested
from nefia.cli.drill.verdict import (
    Acknowledged,
    Evidence,
    NodeState,
    TermLeader,
    judge,
    longest_gap,
)

ACKNOWLEDGED = tuple(
    Acknowledged(number, at) for number, at in enumerate((1.00, 1.02, 1.04, 1.30, 1.32))
)
HOLDS = NodeState(applied_index=9, digest="aa", changes=(0, 1, 2, 3, 4))
SEEN = Evidence(
    kind="kill",
    before=TermLeader("node-1", 4),
    after=TermLeader("node-2", 5),
    acted_at=1.05,
    acknowledged=ACKNOWLEDGED,
    claims=frozenset({(4, "node-1"), (5, "node-2")}),
    digests={8: {"ab": "node-1"}, 9: {"aa": "node-2"}},
    nodes={"node-2": HOLDS, "node-3": HOLDS},
    services=("app",),
    services_ran_at=2.05,
    leader_index=9,
    missing=("node-1",),
    causes={4: FirstLeader(), 5: LeaderEnded("node-1")},
)


def broken(**changes: Any) -> dict[str, str]:
    """Return the promises that the verdict finds broken, with the reasons."""
    report = judge(evolve(SEEN, **changes))
    found = {each.promise: each.detail for each in report.findings if each.holds is False}
    assert report.passed == (not found)
    return found


def test_a_drill_in_which_all_held() -> None:
    report = judge(SEEN)
    assert report.passed
    assert (report.acknowledged, report.usual_ms, report.gap_ms) == (5, 20.0, 260.0)
    assert report.services_gap_ms == 1000.0
    assert report.compared == ("node-2", "node-3")
    assert report.to_json()["passed"] is True
    assert report.to_json()["before"] == {"node_id": "node-1", "term": 4}


def test_the_gap_is_the_longest_that_ended_after_the_act() -> None:
    gap = longest_gap(ACKNOWLEDGED, 1.31)
    assert gap is not None
    assert gap.ended == 1.32
    assert longest_gap(ACKNOWLEDGED, 2.0) is None
    assert longest_gap(ACKNOWLEDGED[:1], None) is None


def test_by_hand_the_gap_of_services_begins_with_that_of_changes() -> None:
    report = judge(evolve(SEEN, acted_at=None))
    assert report.by_hand
    assert report.gap_ms == 260.0
    assert report.services_gap_ms == pytest.approx(1010.0)


@pytest.mark.parametrize(
    ("kind", "causes", "holds"),
    [
        ("kill", {5: LeaderEnded("node-1")}, True),
        ("kill", {5: Requested()}, False),
        ("kill", {5: LeaderSilent("node-1", 1.1), 6: LeaderEnded("node-2")}, False),
        ("freeze", {5: LeaderSilent("node-1", 1.1)}, True),
        ("freeze", {4: LeaderSilent("node-3", 1.1)}, False),
    ],
)
def test_by_hand_it_has_to_be_done(kind: str, causes: dict[int, Cause], holds: bool) -> None:
    """A new leader alone proves nothing, since leadership may have moved for another reason."""
    report = judge(evolve(SEEN, acted_at=None, kind=kind, causes=causes))
    assert report.passed is holds


def test_without_services_nothing_is_said_of_them() -> None:
    report = judge(evolve(SEEN, services=(), services_ran_at=None))
    assert report.passed
    assert report.services_gap_ms is None
    assert not [each for each in report.findings if "services" in each.promise]


def test_an_unacknowledged_change_may_be_present() -> None:
    more = evolve(HOLDS, changes=(*HOLDS.changes, 5))
    assert broken(nodes={"node-2": more, "node-3": more}) == {}


@pytest.mark.parametrize(
    ("changes", "promise", "detail"),
    [
        ({"after": None}, "another leader takes changes", "none was seen in time"),
        (
            {"after": TermLeader("node-1", 5)},
            "another leader takes changes",
            "node-1 itself was elected again, in term 5",
        ),
        (
            {"nodes": {"node-2": HOLDS, "node-3": evolve(HOLDS, changes=(0, 1, 4))}},
            "every acknowledged change is there once",
            "node-3 lacks 2, 3",
        ),
        (
            {"nodes": {"node-2": evolve(HOLDS, changes=(0, 1, 1, 2, 3, 4))}},
            "every acknowledged change is there once",
            "node-2 has more than once: 1",
        ),
        (
            {"claims": SEEN.claims | {(5, "node-1")}},
            "one leader a term",
            "term 5: node-1, node-2",
        ),
        (
            {"digests": {9: {"aa": "node-2", "cc": "node-3"}}},
            "all nodes hold the same",
            "at index 9 node-2 has aa, node-3 has cc",
        ),
        (
            {"nodes": {"node-2": HOLDS, "node-3": evolve(HOLDS, applied_index=7)}},
            "all nodes hold the same",
            "node-3 has applied 7 of 9",
        ),
        ({"services_ran_at": None}, "all services run again", "app"),
    ],
)
def test_a_broken_promise(changes: dict[str, Any], promise: str, detail: str) -> None:
    assert broken(**changes) == {promise: detail}


def test_one_node_is_compared_with_nothing() -> None:
    report = judge(evolve(SEEN, nodes={"node-2": HOLDS}))
    unknown = [each.promise for each in report.findings if each.holds is None]
    assert unknown == ["all nodes hold the same"]
    assert report.passed


def test_no_reachable_node_is_no_proof() -> None:
    assert broken(nodes={}).keys() == {
        "every acknowledged change is there once",
        "all nodes hold the same",
    }
