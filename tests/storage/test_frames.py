"""A segment's sectors tell a torn write, which is harmless, from corruption."""

import pytest

from nefia.raft.entries import Entry
from nefia.storage.wal.format import SECTOR_BYTES, Frame, header_of, scan, seal, seed_of

SEED = seed_of("instance", 1)
SECTORS = 8
ONE_SECTOR_BYTES = SECTOR_BYTES - 1 - 4 - 9 * 8
"""The room for entries beside the kind, the checksum and the header's nine numbers."""
EMPTY, GARBAGE = bytes(SECTOR_BYTES), b"?" * SECTOR_BYTES


def frame(sector, body_bytes):
    body = b"x" * body_bytes
    return Frame(sector, header_of([Entry(sector, 1)], sector, (0, 0), body_bytes), body)


FIRST, LAST = frame(1, 10), frame(2, 1000)
"""They fill sector 1, and the sectors 2 to 4."""


def scanned(replaced=None, *, sectors=SECTORS, seed=SEED, known=None):
    data = bytearray(SECTORS * SECTOR_BYTES)
    written = {
        each.sector: seal(each.head, each.entries, SEED, each.sector) for each in (FIRST, LAST)
    }
    for sector, content in (*written.items(), *(replaced or {}).items()):
        data[sector * SECTOR_BYTES : sector * SECTOR_BYTES + len(content)] = content
    return scan(bytes(data), seed, sectors, known)


def incomplete(whole, *, corrupt):
    return whole._replace(entries=None, corrupt=corrupt)


@pytest.mark.parametrize(("more", "sectors"), [(0, 1), (1, 2)])
def test_a_frame_takes_no_more_sectors_than_it_needs(more, sectors):
    made = frame(1, ONE_SECTOR_BYTES + more)
    data = seal(made.head, made.entries, SEED, 1)
    assert (made.head.sectors, len(data)) == (sectors, sectors * SECTOR_BYTES)
    assert scan(EMPTY + data, SEED, 1 + sectors) == ([made], True)


@pytest.mark.parametrize("sector", [3, 4])
@pytest.mark.parametrize(
    ("content", "corrupt"), [(EMPTY, False), (GARBAGE, True)], ids=["zeros", "garbage"]
)
def test_only_zeros_in_the_last_frame_are_a_torn_write(sector, content, corrupt):
    assert scanned({sector: content}) == ([FIRST, incomplete(LAST, corrupt=corrupt)], True)


def test_a_torn_write_may_lack_its_first_sector_but_a_corrupt_end_is_unclean():
    assert scanned({2: EMPTY}) == ([FIRST], True)
    assert scanned({2: GARBAGE}) == ([FIRST], False)


def test_a_header_from_the_state_files_stands_in_only_for_a_corrupt_one():
    known = {LAST.sector: LAST.head}
    assert scanned(known=known) == ([FIRST, LAST], True)
    assert scanned({2: GARBAGE}, known=known) == ([FIRST, incomplete(LAST, corrupt=True)], True)


def test_the_frames_after_a_corrupt_one_are_still_read():
    assert scanned({1: GARBAGE}) == ([LAST], True)


@pytest.mark.parametrize(("byte", "ends_clean"), [(b"\x7f", True), (b"\xff", False)])
def test_an_unwritten_sector_may_have_seven_flipped_bits(byte, ends_clean):
    assert scanned({7: byte}) == ([FIRST, LAST], ends_clean)


def test_a_truncated_segment_is_unclean_even_if_only_zeros_are_missing():
    assert scanned(sectors=SECTORS + 1) == ([FIRST, LAST], False)


@pytest.mark.parametrize("seed", [seed_of("instance", 2), seed_of("other", 1)])
def test_the_sectors_of_another_segment_or_node_are_corrupt(seed):
    assert scanned(seed=seed) == ([], False)


def test_a_sector_that_was_written_to_the_wrong_place_is_corrupt():
    assert scanned({6: seal(FIRST.head, FIRST.entries, SEED, 1)}) == ([FIRST, LAST], False)
