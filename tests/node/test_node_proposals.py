"""The queue of proposals: its length, its batching into entries, and its timeouts."""

from __future__ import annotations

import math

import pytest

from nefia.base.errors import NefiaError, NoLeader, NoQuorum, OutcomeUnknown, Overloaded
from nefia.node.replication.proposals import (
    MAX_BATCH_BYTES,
    MAX_BATCH_CHANGES,
    MAX_WAITING,
    Proposals,
)
from nefia.state.codec import decode_batch
from nefia.state.commands import AdvanceTime, Batch, Change, ClaimTasks, NewTask, PushTasks
from nefia.state.records import Outcome, TimeOutcome

End = Outcome | NefiaError


def filled(count: int, ends: list[End]) -> Proposals:
    proposals = Proposals()
    for number in range(count):
        proposals.add(AdvanceTime(), f"r{number}", ends.append, deadline=10.0 + number)
    return proposals


def test_a_batch_holds_the_proposals_in_order() -> None:
    ends: list[End] = []
    proposals = filled(3, ends)
    payload, batch = proposals.next_batch(7)
    changes = tuple(Change(7, f"r{number}", AdvanceTime()) for number in range(3))
    assert decode_batch(payload) == Batch(changes)
    assert tuple(change for change, _ in batch) == changes
    assert not proposals.waiting
    for _, proposal in batch:
        proposal.end(TimeOutcome())
        proposal.end(NoLeader("too late"))
    assert ends == [TimeOutcome()] * 3


def test_a_batch_is_bounded_in_changes() -> None:
    proposals = filled(MAX_BATCH_CHANGES + 1, [])
    assert len(proposals.next_batch(0)[1]) == MAX_BATCH_CHANGES
    assert len(proposals.next_batch(0)[1]) == 1


def test_a_batch_is_bounded_in_bytes_but_never_empty() -> None:
    proposals = Proposals()
    large = PushTasks((NewTask(b"x" * (MAX_BATCH_BYTES // 2)),))
    larger = PushTasks((NewTask(b"x" * (MAX_BATCH_BYTES + 1)),))
    for command in (large, large, larger):
        proposals.add(command, "", lambda _: None, deadline=math.inf)
    assert [len(proposals.next_batch(0)[1]) for _ in range(3)] == [1, 1, 1]


def test_a_batch_is_bounded_in_the_tasks_that_it_may_change() -> None:
    """A thousand claims of a thousand tasks each are 50 kB, but would take ten seconds to apply."""
    proposals = Proposals()
    for _ in range(5):
        proposals.add(ClaimTasks("w", "", "", 1000, 1000), "", lambda _: None, deadline=math.inf)
    assert [len(proposals.next_batch(0)[1]) for _ in range(2)] == [3, 0]


def test_too_many_are_refused_until_some_are_in_the_log() -> None:
    proposals = filled(MAX_WAITING, [])
    with pytest.raises(Overloaded):
        proposals.add(AdvanceTime(), "", lambda _: None, deadline=math.inf)
    proposals.next_batch(0)
    proposals.add(AdvanceTime(), "", lambda _: None, deadline=math.inf)


def test_a_timed_out_proposal_says_whether_it_may_still_happen() -> None:
    ends: list[End] = []
    proposals = filled(2, ends)
    proposals.next_batch(0)
    proposals.add(AdvanceTime(), "", ends.append, deadline=20.0)
    assert proposals.deadline == 10.0
    proposals.expire(9.9)
    assert ends == []
    proposals.expire(20.0)
    first, second, third = ends
    assert isinstance(first, OutcomeUnknown)
    assert first.details == {"request_id": "r0"}
    assert isinstance(second, OutcomeUnknown)
    assert isinstance(third, NoQuorum)
    assert third.changed is False
    assert proposals.deadline == math.inf
    assert not proposals.waiting


def test_a_proposal_that_is_not_in_the_log_is_refused_without_a_trace() -> None:
    ends: list[End] = []
    proposals = filled(2, ends)
    gone = NoLeader("none")
    proposals.fail_waiting(gone)
    assert ends == [gone, gone]
    assert not proposals.waiting


def test_a_flooding_client_neither_delays_nor_shuts_out_another() -> None:
    proposals = filled(MAX_WAITING, [])
    for name in "ab":
        proposals.add(AdvanceTime(), name, lambda _: None, math.inf, client="modest")
    _, batch = proposals.next_batch(0)
    assert [change.request_id for change, _ in batch[:5]] == ["r0", "a", "r1", "b", "r2"]
