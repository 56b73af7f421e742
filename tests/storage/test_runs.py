"""Which entries of a log with gaps are certain to continue a snapshot or another copy."""

import pytest

from nefia.raft.entries import Entry, EntryId, Gap, SnapshotMeta
from nefia.storage.wal.format import header_of
from nefia.storage.wal.index import Location, LogIndex, Runs
from tests.storage.sample_snapshots import MEMBERS


def runs_of(terms):
    """`"11.2"` has the entries 1 and 2 of term 1, lacks entry 3, and has entry 4 of term 2."""
    runs = Runs(None)
    for index, term in enumerate(terms, 1):
        if term != ".":
            entries = [Entry(index, int(term))]
            runs.add(Location(1, index), header_of(entries, index, (0, 0), 0), entries)
    return runs


def indexes(spans):
    return [index for span in spans for index in range(span.first, span.last + 1)]


RUNS = runs_of("112..334..5")


@pytest.mark.parametrize(
    ("index", "term", "kept"),
    [
        (6, 3, [7, 8, 11]),
        (6, 2, []),
        (8, 4, [11]),
        (8, 3, []),
        (5, 3, [6, 7, 8, 11]),
        (4, 2, [6, 7, 8, 11]),
        (5, 4, []),
        (12, 5, []),
    ],
)
def test_a_snapshot_keeps_the_entries_behind_a_gap_unless_they_conflict(index, term, kept):
    assert indexes(RUNS.spans_after(SnapshotMeta(index, term, MEMBERS, 1))) == kept


@pytest.mark.parametrize(
    ("index", "term", "following"),
    [
        (1, 1, [2, 3]),
        (2, 1, [3]),
        (2, 2, []),
        (3, 2, []),
        (4, 3, []),
        (5, 3, [6, 7, 8]),
        (5, 2, []),
        (7, 3, [8]),
    ],
)
def test_entries_follow_a_known_entry_or_a_missing_one_of_their_own_term(index, term, following):
    assert indexes(RUNS.spans_following(EntryId(term, index))) == following


@pytest.mark.parametrize(
    ("log", "through", "salvaged"),
    [
        ("11", None, [3]),
        ("12", None, []),
        ("1122", None, []),
        ("11233", None, [6, 7, 8]),
        ("11222", None, []),
        ("11233", EntryId(term=3, index=7), [6, 7]),
        ("11233", EntryId(term=4, index=8), [6, 7, 8]),
        ("11233", EntryId(term=3, index=8), []),
        ("11233", EntryId(term=4, index=9), []),
    ],
)
def test_a_copy_fills_a_gap_only_if_it_fits_at_both_ends(log, through, salvaged):
    assert indexes(RUNS.continuation(runs_of(log).log, through)) == salvaged


@pytest.mark.parametrize(("base_term", "salvaged"), [(2, [6, 7, 8]), (3, [6, 7, 8]), (4, [])])
def test_a_snapshot_is_continued_by_entries_that_are_not_older(base_term, salvaged):
    assert indexes(RUNS.continuation(LogIndex(5, base_term), None)) == salvaged


@pytest.mark.parametrize(
    ("log", "reached", "gap"),
    [
        ("112", EntryId(term=2, index=3), None),
        ("112", EntryId(term=1, index=4), None),
        (
            "112",
            EntryId(term=2, index=4),
            Gap(4, EntryId(term=2, index=4), EntryId(term=2, index=4)),
        ),
        (
            "1.22.3",
            EntryId(term=3, index=6),
            Gap(2, EntryId(term=3, index=6), EntryId(term=2, index=3)),
        ),
    ],
)
def test_a_log_has_a_gap_unless_it_is_whole_and_as_new_as_it_once_was(log, reached, gap):
    assert runs_of(log).gap(reached) == gap


@pytest.mark.parametrize("first", [1, 2, 3, 4, 6, 7, 8, 9, 11, 12])
def test_a_cut_leaves_the_runs_of_a_log_that_never_had_those_entries(first):
    def bounds(runs):
        return [(run.first_index, run.last_index) for run in (runs.log, *runs.behind)]

    terms = "112..334..5"
    runs = runs_of(terms)
    runs.cut(first)
    assert bounds(runs) == bounds(runs_of(terms[: first - 1]))
