"""What a survivor reports about its log, and the role that it gets for that."""

import json

import pytest
from attrs import evolve

from nefia.raft.configuration import Configuration, Member
from nefia.raft.entries import Amnesia, EntryId, Gap, HardState, RepairState, SnapshotMeta
from nefia.raft.timing import EPOCH_SHIFT, MAX_EPOCHS_AHEAD
from nefia.state.limits import MAX_REASON_CHARACTERS
from nefia.storage.interface import Identity, Stored
from nefia.storage.recovery.plan import Summary, from_json, make_plan, to_json
from tests.storage.recovery.plans import FIVE, plan_of, summary

THREE = Configuration(FIVE.members[:3])
BASE = SnapshotMeta(10, 2, THREE, 4)
LOG = Stored(HardState(7), BASE, 11, 40, ((11, 3), (30, 6)), ((20, THREE), (35, FIVE)), ())
"""Entries 11 to 40 after a snapshot, with the terms 3 and 6 and two changes of members."""
LAST_POSSIBLE_TERM = ((MAX_EPOCHS_AHEAD + 1) << EPOCH_SHIFT) - 1


def summary_of(**changes):
    return Summary.of(Identity("a", "disk-a", "cafe", "l1"), evolve(LOG, **changes))


def test_a_summary_has_the_end_of_the_log_and_its_newest_members():
    assert summary_of() == Summary("a", "disk-a", "cafe", "l1", 7, 11, 40, 6, 35, FIVE)


def test_an_empty_log_ends_with_its_snapshot_or_with_nothing():
    empty = {"term_starts": (), "configurations": ()}
    assert summary_of(last_index=10, **empty) == evolve(
        summary_of(), last_index=10, last_term=2, configuration_index=4, configuration=THREE
    )
    nothing = summary_of(snapshot=None, first_index=1, last_index=0, **empty)
    assert (nothing.position, nothing.configuration_index) == ((0, 0), 0)
    assert nothing.configuration == Configuration()


@pytest.mark.parametrize(
    ("start", "term", "end"),
    [
        (35, LAST_POSSIBLE_TERM, (LAST_POSSIBLE_TERM, 40, 35)),
        (35, LAST_POSSIBLE_TERM + 1, (3, 34, 20)),
        (36, LAST_POSSIBLE_TERM + 1, (3, 35, 35)),
    ],
)
def test_a_log_counts_up_to_its_first_impossible_term(start, term, end):
    found = summary_of(term_starts=((11, 3), (start, term)))
    assert (*found.position, found.configuration_index) == end


@pytest.mark.parametrize(
    ("changes", "missing", "term"),
    [
        (
            {"corruption": Gap(41, EntryId(term=6, index=50), EntryId(term=6, index=45))},
            "entry 41 of the log is corrupt or missing",
            7,
        ),
        ({"corruption": Amnesia("the vote is lost")}, "the vote is lost", 7),
        ({"hard_state": HardState(7, repair=RepairState(1))}, "an earlier corruption", 7),
        ({"hard_state": HardState(LAST_POSSIBLE_TERM + 1)}, "its term is impossibly high", 6),
    ],
)
def test_a_summary_says_what_the_log_lacks(changes, missing, term):
    found = summary_of(**changes)
    assert found.missing.startswith(missing)
    assert found.term == term


@pytest.mark.parametrize(
    ("older", "first_lost", "first_index", "position"),
    [(None, 1, 1, (0, 0)), (SnapshotMeta(6, 2, THREE, 4), 7, 7, (2, 6))],
)
def test_without_its_snapshot_a_log_is_worth_only_an_older_one(
    older, first_lost, first_index, position
):
    left = summary_of().without_log(older)
    assert (left.first_index, left.position, left.term) == (first_index, position, 7)
    assert (left.needs_index, left.uses_discarded) == (10, False)
    assert f"has entries {first_lost} to 10, so the log after them, up to entry 40," in left.missing


@pytest.mark.parametrize(("needs", "is_used"), [(0, False), (1, True), (40, True), (41, False)])
def test_a_log_that_reaches_the_needed_entry_uses_a_discarded_snapshot(needs, is_used):
    assert evolve(summary_of(), needs_index=needs).uses_discarded == is_used


@pytest.mark.parametrize(("needs", "version"), [(0, 1), (10, 2)])
def test_a_summary_is_exported_in_the_oldest_format_that_holds_it(needs, version):
    exported = evolve(summary_of(), needs_index=needs)
    fields = json.loads(text := to_json(exported))
    assert (fields["format"], "needs_index" in fields) == (version, version == 2)
    assert from_json(text, "a.json") == exported


def test_survivors_keep_their_roles_and_a_corrupt_voter_has_to_catch_up():
    others = summary("b", 38), evolve(summary("c", 39), missing="entry 40"), summary("f", 37)
    plan = plan_of(summary("a"), *others, lost="ed")
    assert [each.node_id for each in plan.survivors] == list("acbf")
    assert (plan.lost, plan.dropped) == (("d", "e"), ())
    assert plan.configuration.members == (
        Member("a", "a:9700", voter=True, instance="disk-a"),
        Member("b", "b:9700", voter=True, instance="disk-b"),
        Member("c", "c:9700", voter=False, promote=True, instance="disk-c"),
        Member("f", "f:9700", voter=False, promote=True, instance="disk-f"),
    )


@pytest.mark.parametrize(
    ("reason", "recorded"),
    [
        ("", "from a corrupt log"),
        ("bad disk", "bad disk (from a corrupt log)"),
        ("x" * MAX_REASON_CHARACTERS, "x" * MAX_REASON_CHARACTERS),
    ],
    ids=["no reason", "a reason", "the longest reason"],
)
def test_the_history_says_why_a_sole_voter_was_recovered(reason, recorded):
    me = evolve(summary("a"), configuration=Configuration(FIVE.members[:1]), missing="entry 41")
    plan = make_plan(me, [], [], address="a:9700", reason=reason, utc_ms=1)
    assert plan.configuration.note.reason == recorded
