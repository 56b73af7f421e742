"""A sample of the cases in `corruption`. Each is diagnosed correctly."""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import TypeAlias

import pytest

from nefia.raft.effects import Write
from nefia.raft.entries import Amnesia, HardState
from nefia.storage.interface import Identity
from nefia.storage.wal import log_files
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from nefia.storage.wal.reader import STATE_OLD
from tests.storage.corruption import (
    STATES,
    Case,
    FileFault,
    bits_of_the_end,
    files_in,
    header_bits,
    judge,
    lay_out,
    make_case,
    random_bits,
    repair,
    sectors,
    small_segments,
    sweep,
    whole_files,
)
from tests.storage.logs import ALL_BYTES, marked

pytestmark = pytest.mark.slow

SHARE = 400
Kinds: TypeAlias = Callable[[Case, Random], Iterator[tuple[str, FileFault]]]


@pytest.fixture(scope="module")
def case(tmp_path_factory: pytest.TempPathFactory) -> Case:
    return make_case(tmp_path_factory.mktemp("damage"), seed=1)


@pytest.mark.parametrize(
    "kinds",
    [
        lambda case, random: header_bits(case),
        lambda case, random: random_bits(case, random, SHARE),
        sectors,
        whole_files,
    ],
    ids=["bits of headers", "any bits", "sectors", "whole files"],
)
def test_no_corruption_is_taken_for_anything_else(case: Case, tmp_path: Path, kinds: Kinds) -> None:
    random = Random(1)
    corruptions = list(kinds(case, random))
    some = random.sample(corruptions, min(SHARE, len(corruptions)))
    judged, wrong = sweep(case, iter(some), tmp_path)
    assert not wrong
    assert len(judged) > 1, "what it is made of is not all the same"


def test_gaps_can_be_filled(case: Case, tmp_path: Path) -> None:
    repaired = 0
    for _, corrupt_with in Random(1).sample(list(sectors(case, Random(1))), 25):
        log = lay_out(corrupt_with(case.files), tmp_path / "damaged")
        if judge(case, log) == "gap":
            with small_segments():
                repair(case, log)
            repaired += 1
    assert repaired > 2


def test_a_corrupt_end_is_distinguished_from_one_that_was_never_written(tmp_path: Path) -> None:
    """This concerns the last frame, which no later write vouches for."""
    case = make_case(tmp_path, seed=2, at_rest=False)
    judged, wrong = sweep(case, bits_of_the_end(case, Random(1), SHARE), tmp_path)
    assert not wrong
    assert judged.keys() <= {"gap", "forgotten"}


def test_a_state_that_does_not_list_all_segments_is_noticed(tmp_path: Path) -> None:
    """Otherwise the log would silently end with the segments that it knows."""
    path = tmp_path / "one" / DIRECTORY
    path.parent.mkdir()
    log_files.create(path, Identity("node-1", "aa", "cluster-a"))
    with small_segments():
        log = LogFiles(path)
        log.begin()
        log.write(Write(0, HardState(1)))
        older = files_in(path)
        for index in range(1, 200):
            log.write(Write(index, entries=(marked(index),)))
        log.close()
    assert LogFiles(path).corruption is None
    states = {name: data for name, data in older.items() if name in STATES}
    assert LogFiles(lay_out(files_in(path) | states, tmp_path / "old")).corruption == STATE_OLD


def test_states_that_were_rolled_back_together_are_noticed(case: Case, tmp_path: Path) -> None:
    """Later writes reveal it. A vote alone leaves no trace elsewhere."""
    sound, forgotten = case.stored, 0
    for older in case.older:
        states = {name: data for name, data in older.items() if name in STATES}
        found = LogFiles(lay_out(case.files | states, tmp_path / "damaged")).load(ALL_BYTES)
        if isinstance(found.corruption, Amnesia):
            forgotten += 1
            continue
        assert found.hard_state == sound.hard_state
        assert found.corruption is not None or found.tail[-len(sound.tail) :] == sound.tail
    assert 0 < forgotten < len(case.older)
