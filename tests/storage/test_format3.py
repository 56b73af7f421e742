"""The files of the first release, built here by the description in `nefia.storage.migrations`.

Each flaw in them is refused by name. tests/releases migrates files that the release has written.
"""

import os
import struct
from hashlib import blake2b
from zlib import crc32

import lmdb
import msgspec
import pytest
from structlog.testing import capture_logs

from nefia.base.errors import DataDamaged, OldFormat, OtherNode, Undecodable
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.state import codec
from nefia.storage.interface import Identity
from nefia.storage.migrations import database, journal, migration
from tests.storage.logs import loaded
from tests.storage.refusals import fails_with
from tests.storage.sample_snapshots import MEMBERS

pytestmark = [pytest.mark.usefixtures("small_files"), pytest.mark.slow]

HALF, SECTOR, BLOCK = 1024 * 1024, 512, 4096
CONTENT = SECTOR - 16
GENERATION = 5
IDENTITY = Identity("node-1", "instance", "cluster-a")
META = codec.Codec({1: Identity, 2: HardState, 3: SnapshotMeta})


def mark(generation):
    return struct.pack(">QQ", generation, 2**64 - 1 - generation)


def record(first_index, body, generation=GENERATION):
    """Return the blocks of one record of the journal."""
    header = struct.pack(">QI", first_index, len(body))
    content = header + struct.pack(">I", crc32(header)) + body
    content += bytes(-len(content) % (8 * CONTENT))
    sectors = (content[at : at + CONTENT] for at in range(0, len(content), CONTENT))
    return b"".join(mark(generation) + each for each in sectors)


def listed(*items):
    return msgspec.msgpack.encode(items)


def write_journal(directory, odd=b"", even=b""):
    path = directory / "raft.journal"
    path.write_bytes(even.ljust(HALF, b"\0") + odd.ljust(HALF, b"\0"))
    return path


def sealed(key, body):
    return blake2b(key + body, digest_size=16).digest() + body


def sealed_entry(entry):
    return sealed(entry.index.to_bytes(8), codec.encode_entries([entry])[1:])


def write_database(directory, entries=(), raw_entries=(), **changes):
    """Create raft.db and an empty journal. A change to None leaves that record out."""
    meta = {"format": b"3", "identity": META.encode(IDENTITY), "generation": b"%d" % GENERATION}
    records = {each.index: sealed_entry(each) for each in entries} | dict(raw_entries)
    path = directory / "raft.db"
    options = {"subdir": False, "lock": False, "sync": False, "max_dbs": 2, "lib_version": 0}
    with lmdb.open(str(path), **options) as environment:
        meta_db, log_db = environment.open_db(b"meta"), environment.open_db(b"log")
        with environment.begin(write=True) as transaction:
            for name, body in (meta | changes).items():
                if body is not None:
                    transaction.put(name.encode(), sealed(name.encode(), body), db=meta_db)
            for index, value in records.items():
                transaction.put(index.to_bytes(8), value, db=log_db)
    write_journal(directory)
    return path


def read(directory):
    with database.opened(directory / "raft.db", directory / "raft.journal") as old:
        return old.identity, old.hard_state, old.base, list(old.entries)


def test_the_journal_goes_on_in_its_other_half(tmp_path):
    fills_a_block, needs_two = b"x" * (8 * CONTENT - 20), b"y" * (8 * CONTENT - 19)
    odd = record(7, listed(fills_a_block)) + record(8, listed(needs_two))
    odd += record(9, listed(b"a", b"b")) + record(1, listed(b"outdated"), GENERATION - 2)
    path = write_journal(tmp_path, odd, even=record(11, listed(b"c"), GENERATION + 1))
    expected = [fills_a_block, needs_two, b"a", b"b", b"c"]
    assert list(journal.read(path, GENERATION)) == list(enumerate(expected, 7))


def test_a_half_may_be_full_to_its_last_sector(tmp_path):
    count = HALF // BLOCK
    path = write_journal(tmp_path, b"".join(record(at, listed(b"x")) for at in range(count)))
    assert [index for index, _ in journal.read(path, GENERATION)] == list(range(count))


GOOD = record(1, listed(b"a"))
CUT_SHORT = record(2, listed(b"b"))[:-SECTOR] + bytes(SECTOR)


def test_a_last_record_that_a_crash_cut_short_was_never_acknowledged(tmp_path):
    assert list(journal.read(write_journal(tmp_path, GOOD + CUT_SHORT), GENERATION)) == [(1, b"a")]


JOURNAL_FLAWS = {
    "a newer generation": (mark(GENERATION + 2), "a sector has an invalid mark"),
    "half a mark": (mark(GENERATION)[:8], "a sector has an invalid mark"),
    "the other half": (bytes(8) + mark(GENERATION)[8:], "a sector has an invalid mark"),
    "no header": (mark(GENERATION) + b"garbage", "sector 8 does not start a record"),
    "no list of bytes": (record(2, listed(1)), "the record at sector 8 does not decode: "),
    "a hole": (CUT_SHORT + GOOD, "the record at sector 8 is incomplete, and others follow"),
    "a lost sector": (bytes(SECTOR) + GOOD, "the record at sector 8 is incomplete"),
}


@pytest.mark.parametrize("flaw", JOURNAL_FLAWS)
def test_any_other_flaw_in_the_journal_is_corruption(tmp_path, flaw):
    following, cause = JOURNAL_FLAWS[flaw]
    path = write_journal(tmp_path, GOOD + following)
    with fails_with(DataDamaged, f"{path} is corrupt: {cause}"):
        list(journal.read(path, GENERATION))


def test_a_journal_of_another_size_is_corrupt(tmp_path):
    os.truncate(path := write_journal(tmp_path), 2 * HALF + 1)
    with fails_with(DataDamaged, f"{path} is corrupt: it has 2097153 bytes instead of 2097152"):
        list(journal.read(path, GENERATION))


def test_a_node_that_has_never_voted_has_an_empty_log(tmp_path):
    write_database(tmp_path)
    assert read(tmp_path) == (IDENTITY, HardState(), None, [])


def test_the_log_runs_from_its_base_through_the_journal(tmp_path, monkeypatch):
    base, vote = SnapshotMeta(2, 1, MEMBERS, 1), HardState(3, "node-2")
    entries = [Entry(2, 1), Entry(3, 2, MEMBERS), Entry(4, 2)]
    write_database(tmp_path, entries, snapshot=META.encode(base), hard_state=META.encode(vote))
    write_journal(tmp_path, record(5, listed(sealed_entry(Entry(5, 3, b"\1batch")))))
    monkeypatch.setattr(migration, "WRITE_BYTES", entries[1].size_bytes)
    with capture_logs() as logs:
        migration.migrate_if_needed(tmp_path, None)
    new = loaded(tmp_path / "raft.db")
    assert (new.hard_state, new.snapshot) == (vote, base)
    assert new.tail == (*entries[1:], Entry(5, 3, codec.FORMAT3_BATCH_BYTE + b"batch"))
    [told] = [each for each in logs if each["event"] == "log_migrated"]
    assert (told["last_index"], told["old_files"]) == (5, str(tmp_path / "format3"))
    assert (tmp_path / "format3").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("index", [0, 7])
def test_a_log_without_entries_is_migrated_too(tmp_path, index):
    base = META.encode(SnapshotMeta(index, 1, MEMBERS, 1)) if index else None
    write_database(tmp_path, snapshot=base, hard_state=META.encode(HardState(1)))
    migration.migrate_if_needed(tmp_path, "node-1")
    assert loaded(tmp_path / "raft.db").last_index == index


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ({"format": None}, "the record format is missing"),
        ({"identity": None}, "the record identity is missing"),
        ({"generation": None}, "the record generation is missing"),
        ({"entries": [Entry(2, 1)]}, "entry 1 is missing"),
        ({"entries": [Entry(1, 1), Entry(3, 1)]}, "entry 2 is missing"),
        ({"raw_entries": {1: sealed_entry(Entry(2, 1))}}, "entry 1 has a bad checksum"),
    ],
)
def test_what_the_database_lacks_is_named(tmp_path, content, cause):
    path = write_database(tmp_path, **content)
    with fails_with(DataDamaged, f"{path} is corrupt: {cause}"):
        read(tmp_path)


def test_a_changed_record_is_corrupt(tmp_path):
    path = write_database(tmp_path)
    path.write_bytes(path.read_bytes().replace(b"cluster-a", b"cluster-b"))
    with fails_with(DataDamaged, f"{path} is corrupt: a record has a bad checksum"):
        read(tmp_path)


def test_a_database_of_another_program_is_corrupt(tmp_path):
    path = tmp_path / "raft.db"
    lmdb.open(str(path), subdir=False, lock=False, sync=False, lib_version=0).close()
    with fails_with(DataDamaged, f"{path} is corrupt: ", "MDB_NOTFOUND"):
        read(tmp_path)


def test_a_record_with_a_good_checksum_is_never_called_corrupt(tmp_path):
    path = write_database(tmp_path, identity=b"\x09")
    with fails_with(Undecodable, f"A record of {path} matches its checksums", hint="Keep the data"):
        read(tmp_path)


def test_a_format_before_the_first_release_is_left_to_its_own_build(tmp_path):
    path = write_database(tmp_path, format=b"2", generation=None)
    with fails_with(OldFormat, f"{path} has log format 2", hint="Run nefia snapshot save"):
        migration.migrate_if_needed(tmp_path, None)


def test_another_nodes_directory_points_to_the_configuration(tmp_path):
    write_database(tmp_path)
    message = f"{tmp_path} belongs to node node-1, and this node is node-2"
    with fails_with(OtherNode, message, hint="Check node_id and data_dir"):
        migration.migrate_if_needed(tmp_path, "node-2")


def test_the_files_of_an_earlier_migration_are_never_overwritten(tmp_path):
    write_database(tmp_path)
    (tmp_path / "format3").mkdir()
    kept = write_journal(tmp_path / "format3")
    with fails_with(OldFormat, tmp_path / "raft.journal", kept, hint=f"out of {tmp_path}"):
        migration.migrate_if_needed(tmp_path, None)
