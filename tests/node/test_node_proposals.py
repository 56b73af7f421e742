"""The queue of proposals: its length, its batching into entries, and its timeouts."""

import math
from functools import partial

import pytest

from nefia.base.errors import NoLeader, NoQuorum, OutcomeUnknown, Overloaded
from nefia.node.replication.proposals import (
    MAX_BATCH_BYTES,
    MAX_BATCH_CHANGES,
    MAX_WAITING,
    Proposal,
    Proposals,
    settle_all,
)
from nefia.state.codec import decode_batch
from nefia.state.commands import AdvanceTime, Batch, Change, ClaimTasks, NewTask, PushTasks
from nefia.state.records import TimeOutcome

pytestmark = pytest.mark.slow


def add(proposals, ends, command=None, *, ids=("",), deadline=math.inf, client=None):
    """Propose one change for each id. Their results are appended to `ends`."""

    def settle(ended):
        ends.extend(result for _, result in ended)

    command = command or AdvanceTime()
    proposals.add(
        [Proposal(command, each, n, settle, deadline, client) for n, each in enumerate(ids)]
    )


def filled(count, ends):
    proposals = Proposals()
    for number in range(count):
        add(proposals, ends, ids=[f"r{number}"], deadline=10.0 + number)
    return proposals


def next_size(proposals):
    return len(proposals.next_batch(0)[1].changes)


def test_a_batch_holds_the_proposals_in_order() -> None:
    ends = []
    proposals = filled(3, ends)
    payload, batch = proposals.next_batch(7)
    changes = tuple(Change(7, f"r{number}", AdvanceTime()) for number in range(3))
    assert decode_batch(payload) == Batch(changes)
    assert tuple(batch.changes) == changes
    assert not proposals.waiting
    settle_all(batch.proposals, [TimeOutcome()] * 3)
    settle_all(batch.proposals, [NoLeader("too late")] * 3)
    assert ends == [TimeOutcome()] * 3


def test_each_proposer_gets_its_results_of_an_entry_in_one_call() -> None:
    proposals, calls = Proposals(), {"a": [], "b": []}
    for client, made in calls.items():
        settle = partial(list.append, made)
        proposals.add([Proposal(AdvanceTime(), "", n, settle, 1.0, client) for n in range(2)])
    settle_all(proposals.next_batch(0)[1].proposals, "wxyz")
    assert calls == {"a": [[(0, "w"), (1, "y")]], "b": [[(0, "x"), (1, "z")]]}


def test_a_batch_is_bounded_in_changes() -> None:
    proposals = filled(MAX_BATCH_CHANGES + 1, [])
    assert [next_size(proposals) for _ in range(2)] == [MAX_BATCH_CHANGES, 1]


def test_a_batch_is_bounded_in_bytes_but_never_empty() -> None:
    proposals = Proposals()
    large = PushTasks((NewTask(b"x" * (MAX_BATCH_BYTES // 2)),))
    larger = PushTasks((NewTask(b"x" * (MAX_BATCH_BYTES + 1)),))
    for command in (large, large, larger):
        add(proposals, [], command)
    assert [next_size(proposals) for _ in range(3)] == [1, 1, 1]


def test_a_batch_is_bounded_in_the_tasks_that_it_may_change() -> None:
    """A thousand claims of a thousand tasks each are 50 kB, but would take ten seconds to apply."""
    proposals = Proposals()
    add(proposals, [], ClaimTasks("w", "", "", 1000, 1000), ids="abcde")
    assert [next_size(proposals) for _ in range(2)] == [3, 0]


@pytest.mark.release
def test_too_many_are_refused_until_some_are_in_the_log() -> None:
    ends = []
    proposals = filled(MAX_WAITING - 1, ends)
    add(proposals, ends, ids="abc")
    assert ([type(end) for end in ends], proposals.waiting) == ([Overloaded] * 2, MAX_WAITING)
    proposals.next_batch(0)
    add(proposals, ends)
    assert len(ends) == 2


@pytest.mark.release
def test_beyond_the_limit_a_client_gets_its_share_up_to_twice_the_limit() -> None:
    proposals, waiting = Proposals(), []
    for client in range(6):
        add(proposals, [], ids=[""] * MAX_WAITING, client=client)
        waiting.append(proposals.waiting)
    assert [round(each / MAX_WAITING, 2) for each in waiting] == [1, 1.5, 1.83, 2, 2, 2]


def test_a_timed_out_proposal_says_whether_it_may_still_happen() -> None:
    ends = []
    proposals = filled(2, ends)
    proposals.next_batch(0)
    add(proposals, ends, deadline=20.0)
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
    ends = []
    proposals = filled(2, ends)
    gone = NoLeader("none")
    proposals.fail_waiting(gone)
    assert ends == [gone, gone]
    assert not proposals.waiting


@pytest.mark.release
def test_a_flooding_client_neither_delays_nor_shuts_out_another() -> None:
    proposals = filled(MAX_WAITING, [])
    add(proposals, [], ids="ab", client="modest")
    _, batch = proposals.next_batch(0)
    assert [change.request_id for change in batch.changes[:5]] == ["r0", "a", "r1", "b", "r2"]
