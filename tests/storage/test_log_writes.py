"""Which writes may be quick appends, and what a write to a corrupt log must keep."""

import errno
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from attrs import evolve
from outcome import Error

from nefia.base.errors import DiskFailed
from nefia.raft.effects import Write
from nefia.raft.entries import Amnesia, HardState, RepairState
from nefia.storage.interface import Identity
from nefia.storage.wal import log_files
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES
from nefia.storage.wal.log_files import MAX_QUICK_BYTES, LogFiles
from nefia.storage.wal.stable_store import NAMES, name_of
from tests.storage.backends import base, command
from tests.storage.corruption import SMALL_SEGMENT_BYTES, files_in, small_segments, used_sectors
from tests.storage.logs import loaded, marked

VOTED = HardState(1, "node-2")
APPEND = Write(5, entries=(command(5),))
LARGER_THAN_A_SEGMENT = Write(5, entries=(command(5, size_bytes=2 * SMALL_SEGMENT_BYTES),))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "raft.db"


@pytest.fixture
def log(path: Path) -> Iterator[LogFiles]:
    """It has a vote, and the entries 1 to 4 in a frame each."""
    log_files.create(path, Identity("node-1", "00", ""))
    with small_segments(), closing(LogFiles(path)) as opened:
        opened.write(Write(0, VOTED))
        for index in range(1, 5):
            opened.write(Write(index, entries=(marked(index),)))
        opened.record_end()
        yield opened


def corrupt(path: Path, index: int) -> None:
    [segment] = [each for each in path.iterdir() if each.name not in NAMES]
    payload = marked(index).payload
    segment.write_bytes(segment.read_bytes().replace(payload, payload.upper()))


def erase_from(file: Path, offset: int) -> None:
    data = file.read_bytes()
    file.write_bytes(data[:offset].ljust(len(data), b"\0"))


# A quick append writes nothing but a frame of entries.


@pytest.mark.parametrize(
    "write",
    [
        pytest.param(evolve(APPEND, hard_state=HardState(2, "node-3")), id="a vote"),
        pytest.param(evolve(APPEND, snapshot=base(4)), id="a snapshot"),
        pytest.param(evolve(APPEND, compact=base(2)), id="a compaction"),
        pytest.param(Write(5, entries=(command(4),)), id="an entry to set aside"),
        pytest.param(Write(5), id="no entry"),
    ],
)
def test_only_new_entries_alone_make_a_quick_append(log: LogFiles, write: Write) -> None:
    assert log.addition(APPEND) is not None
    assert log.addition(write) is None


def test_a_large_entry_is_not_encoded_in_the_event_loop(log: LogFiles) -> None:
    with small_segments(2 * MAX_QUICK_BYTES):
        log.prepare_spare()
    assert log.addition(Write(5, entries=(command(5, size_bytes=MAX_QUICK_BYTES),))) is None


def test_no_quick_append_follows_a_failed_write(log: LogFiles) -> None:
    with pytest.raises(DiskFailed):
        log.added(Error(OSError(errno.EIO, "failed")), log.addition(APPEND))
    assert log.addition(APPEND) is None


def test_no_quick_append_goes_to_the_files_of_an_earlier_process(log: LogFiles, path: Path) -> None:
    log.close()
    assert LogFiles(path).addition(APPEND) is None


# Segments.


def test_a_frame_does_not_overrun_the_spare_segment(log: LogFiles, path: Path) -> None:
    log.prepare_spare()
    assert log.addition(LARGER_THAN_A_SEGMENT) is None
    log.write(LARGER_THAN_A_SEGMENT)
    assert loaded(path).last_index == 5


def test_a_compaction_keeps_an_older_segment_with_later_entries(log: LogFiles, path: Path) -> None:
    log.write(LARGER_THAN_A_SEGMENT)
    log.write(Write(6, compact=base(2)))
    assert [entry.index for entry in loaded(path).tail] == [3, 4, 5]


# The record of the log's end.


def test_the_same_end_is_not_recorded_twice(log: LogFiles, path: Path) -> None:
    before = files_in(path)
    log.record_end()
    assert files_in(path) == before


def test_no_end_is_recorded_in_corrupt_files(log: LogFiles, path: Path) -> None:
    log.close()
    corrupt(path, 4)
    before = files_in(path)
    LogFiles(path).record_end()
    assert files_in(path) == before


def test_the_end_stays_known_after_a_torn_write_to_a_new_segment(log: LogFiles, path: Path) -> None:
    log.write(LARGER_THAN_A_SEGMENT)
    log.close()
    newest = path / name_of(2)
    erase_from(newest, (used_sectors(newest.read_bytes()) - 1) * SECTOR_BYTES)
    with closing(LogFiles(path)) as restarted:
        assert restarted.corruption is None
        restarted.begin()
    erase_from(path / name_of(1), BLOCK_BYTES)
    assert loaded(path).corruption is not None


# Corrupt logs.


@pytest.mark.parametrize(("recorded", "may_begin"), [(3, False), (4, True)])
def test_an_earlier_repair_must_cover_a_new_gap(
    log: LogFiles, path: Path, recorded: int, may_begin: bool
) -> None:
    log.write(Write(5, evolve(VOTED, repair=RepairState(1, term=1, index=recorded))))
    log.close()
    corrupt(path, 2)
    assert LogFiles(path).may_begin is may_begin


def test_filling_one_gap_keeps_the_vote_and_the_other_gap(log: LogFiles, path: Path) -> None:
    log.close()
    corrupt(path, 2)
    corrupt(path, 4)
    with closing(LogFiles(path)) as restarted:
        restarted.fill([])
        restarted.fill([marked(2)])
        assert restarted.corruption.first == 4
    assert loaded(path).hard_state == VOTED


def test_a_corrupt_frame_costs_only_a_part_of_the_copied_entries(
    log: LogFiles, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_files, "COPIED_BYTES", marked(1).size_bytes)
    log.close()
    with closing(LogFiles(path)) as restarted:
        restarted.begin()
    corrupt(path, 3)
    assert loaded(path).last_index == 2


def test_new_files_do_not_repair_amnesia(log: LogFiles, path: Path) -> None:
    log.close()
    for name in NAMES:
        (path / name).unlink()
    with closing(LogFiles(path)) as restarted:
        restarted.begin()
        assert isinstance(restarted.corruption, Amnesia)
