"""Planning a recovery: the winner, its write, refusals, summaries and tickets."""

import json

import pytest
from attrs import evolve

from nefia.base.errors import InvalidArgument, NefiaError, NotMember, OtherCluster, RecoveryRefused
from nefia.raft.configuration import RECOVERED, Configuration, Member
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.timing import EPOCH_SHIFT, first_of_next_epoch
from nefia.storage.recovery.plan import (
    Summary,
    Ticket,
    from_json,
    make_plan,
    to_json,
)
from tests.storage.recovery.plans import FIVE, UTC_MS, plan_of, summary

pytestmark = pytest.mark.slow


def test_the_newest_log_wins_and_begins_a_new_epoch() -> None:
    plan = plan_of(summary("a", 40), summary("b", 39, term=9))
    assert [each.node_id for each in plan.survivors] == ["a", "b"]
    assert (plan.lost, plan.dropped) == (("c", "d", "e"), ("f",))
    term = first_of_next_epoch(9)
    assert plan.write.hard_state == HardState(term, None)
    assert plan.write.entries == (Entry(41, term, plan.configuration),)
    assert plan.configuration.voters == {"a", "b"}
    assert {member.id for member in plan.absent} == set("bcdef"), "none of them may answer"
    note = plan.configuration.note
    assert (note.kind, note.node_id, note.utc_ms) == (RECOVERED, "a", UTC_MS)
    assert note.reason == "flood (without c, d, e)"


@pytest.mark.parametrize(
    ("mine", "other", "winner"),
    [((40, 7), (41, 7), "b"), ((90, 6), (40, 7), "b"), ((40, 7), (40, 7), "a")],
)
def test_the_term_counts_before_the_length(
    mine: tuple[int, int], other: tuple[int, int], winner: str
) -> None:
    """The rule is that of voting (Raft paper 5.4.1): a long log of an old term may be
    uncommitted.
    """
    me, them = summary("a", *mine), summary("b", *other)
    if winner == "a":
        assert plan_of(me, them).winner is me
        return
    with pytest.raises(RecoveryRefused) as refused:
        plan_of(me, them)
    assert refused.value.message.startswith("b has the newest log")
    assert "Run this command on b" in refused.value.hint
    assert plan_of(them, me).winner is them


def test_a_second_recovery_begins_another_epoch() -> None:
    term = first_of_next_epoch(9) + 3
    plan = plan_of(summary("a", 60, term, term), summary("b", 40))
    assert plan.write.hard_state == HardState(2 << EPOCH_SHIFT, None)


def test_the_new_epoch_lies_beyond_every_survivors_term() -> None:
    """b has heard of a later epoch, but has stored none of its entries."""
    heard_of = first_of_next_epoch(7)
    plan = plan_of(summary("a", 40), summary("b", 39, term=heard_of))
    assert plan.write.hard_state.term == first_of_next_epoch(heard_of)


def test_a_log_that_begins_behind_a_snapshot_has_its_place_and_members() -> None:
    fewer = Configuration(FIVE.members[:3])
    behind = summary("a").beginning_behind(SnapshotMeta(90, 8, fewer, 85))
    assert (behind.first_index, behind.last_index, behind.last_term, behind.term) == (91, 90, 8, 8)
    assert (behind.configuration, behind.configuration_index) == (fewer, 85)


def test_a_surviving_learner_may_win_and_votes_then() -> None:
    me = summary("f")
    plan = plan_of(me, lost="abcde")
    assert plan.configuration.voters == {"f"}
    assert plan.configuration.members[0].instance == "disk-f"


def test_the_address_of_this_node_is_the_present_one() -> None:
    plan = make_plan(summary("a"), [], list("bcde"), address="new:1", reason="", utc_ms=1)
    assert [member.address for member in plan.configuration.members] == ["new:1"]


@pytest.mark.parametrize(
    ("others", "lost", "kind", "sentence"),
    [
        ([], "cde", RecoveryRefused, "the voter b is listed neither"),
        ([], "bcdx", InvalidArgument, "there is no such voter"),
        ([], "bcdf", InvalidArgument, "--lost f: there is no such voter"),
        ([], "abcde", InvalidArgument, "a is given as a survivor and as lost"),
        ([summary("b")], "bcde", InvalidArgument, "b is given as a survivor and as lost"),
        ([summary("b"), summary("c")], "de", RecoveryRefused, "a, b, c are a majority"),
        ([summary("b"), summary("b")], "cde", InvalidArgument, "the same node is given twice"),
        ([evolve(summary("a"), term=99)], "bcde", InvalidArgument, "the same node is given twice"),
        ([summary("x")], "bcde", NotMember, "x is not a member"),
        ([evolve(summary("b"), cluster_id="beef")], "cde", OtherCluster, "cluster beef"),
        ([evolve(summary("b"), lineage="l1")], "cde", OtherCluster, "lineage l1"),
    ],
)
def test_refused_plans(
    others: list[Summary], lost: str, kind: type[NefiaError], sentence: str
) -> None:
    with pytest.raises(kind) as refused:
        plan_of(summary("a"), *others, lost=lost)
    assert sentence in refused.value.message
    assert refused.value.changed is False


def test_this_nodes_own_summary_may_be_among_the_others() -> None:
    a, b = summary("a"), summary("b")
    assert plan_of(a, a, b, lost="cde") == plan_of(a, b, lost="cde")


def test_the_configuration_of_the_newest_log_decides_which_nodes_must_be_named() -> None:
    """The survivor that runs the command may not know yet that g was added."""
    with_g = FIVE.with_member(Member("g", "g:9700", voter=True))
    newer = evolve(summary("b", 50), configuration=with_g)
    with pytest.raises(RecoveryRefused, match="the voter g is listed neither"):
        plan_of(summary("a"), newer, lost="cde")


def test_a_summary_survives_being_exported() -> None:
    one = summary("a")
    assert from_json(to_json(one), "a.json") == one


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        '{"format": 2}',
        to_json(summary("a")).replace('"term": 7', '"term": {}', 1),
        json.dumps(json.loads(to_json(summary("a"))) | {"extra": 1}),
        to_json(summary("a"))[:-10],
    ],
)
def test_an_invalid_summary_is_reported_as_such(text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"a\.json is not a recovery summary"):
        from_json(text, "a.json")


def test_a_ticket_is_only_for_logs_that_have_lost() -> None:
    ticket = Ticket.parse(str(Ticket("0123abcd", 7, 40)))
    assert ticket == Ticket("0123abcd", 7, 40)
    for each in (summary("b", 40, 7), summary("b", 12, 7), summary("b", 90, 6)):
        ticket.check(each)
    for each in (summary("b", 41, 7), summary("b", 2, 8)):
        with pytest.raises(RecoveryRefused, match="newer than the winner"):
            ticket.check(each)


@pytest.mark.parametrize(
    "text", ["", "0123", "0123:7", "0123:7:x", "0123:7:1:1", ":7:1", "a b:1:1"]
)
def test_an_invalid_ticket_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument):
        Ticket.parse(text)
