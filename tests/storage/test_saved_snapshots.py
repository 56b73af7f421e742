"""A saved snapshot knows its date, replaces a file only when whole, and names what goes wrong."""

import errno
import json
import os
from io import BytesIO

import pytest
from attrs import evolve

from nefia.base.errors import (
    DataDamaged,
    DiskFailed,
    InvalidArgument,
    NewerFormat,
    NotFound,
    Permission,
)
from nefia.state.limits import MAX_UTC_MS
from nefia.state.records import Event
from nefia.storage.snapshot import backup
from nefia.storage.snapshot import format as snapshot_format
from nefia.storage.snapshot.format import Encoder, encode_metadata, read_metadata, seal_chunk
from tests.storage.backup.samples import snapshot_file
from tests.storage.refusals import fails_with
from tests.storage.sample_snapshots import described, state

CHANGED_MS = 1_790_000_000_000
"""2026-09-21 14:13:20 UTC. The samples have the cluster time 1,000 ms then."""


def event(number, time_ms, utc_ms):
    return Event(number, number, 2, "elected", "node-1", "", "", time_ms, utc_ms)


HISTORY = (event(1, 100, 5), event(2, 400, CHANGED_MS - 600), event(3, 500, 0))


def parts(content):
    """Return the description in a saved snapshot, and its data."""
    file = BytesIO(content)
    return read_metadata(file, "the sample"), file.read()


def in_data_directory(data_dir, index, term=2):
    info, data = parts(snapshot_file(origin=described(index, term)))
    path = data_dir / "snapshots" / info.id
    path.mkdir(parents=True)
    (path / "metadata.json").write_bytes(encode_metadata(info))
    (path / "data").write_bytes(data)
    return path


@pytest.mark.parametrize(
    ("saved_ms", "utc_ms"),
    [
        (0, CHANGED_MS),
        (1, 1),
        (MAX_UTC_MS, MAX_UTC_MS),
        (MAX_UTC_MS + 1, CHANGED_MS),
        (-1, CHANGED_MS),
        ("today", CHANGED_MS),
    ],
)
def test_without_a_valid_date_of_saving_the_newest_dated_event_counts(saved_ms, utc_ms):
    summary = backup.summarize(snapshot_file(*HISTORY, saved_ms=saved_ms))
    assert (summary.utc_ms, summary.changed_ms) == (utc_ms, CHANGED_MS)


def test_the_time_since_the_last_change_counts_and_a_clock_that_is_behind_extends_nothing():
    summary = backup.summarize(snapshot_file(*HISTORY))
    assert "2026-09-21" in summary.date
    assert "14:13:20" in summary.date
    assert summary.cluster_ms_at(CHANGED_MS + 250) == 1_250
    assert summary.cluster_ms_at(CHANGED_MS - 250) == 1_000


@pytest.mark.parametrize("history", [(), (event(1, 999, MAX_UTC_MS),)])
def test_a_state_without_a_dated_history_has_no_date_and_does_not_age(history):
    summary = backup.summarize(snapshot_file(*history))
    assert (summary.utc_ms, summary.changed_ms, summary.date) == (0, 0, "an unknown date")
    assert summary.cluster_ms_at(CHANGED_MS) == 1_000


def test_the_newest_snapshot_is_the_readable_one_with_the_highest_index(tmp_path):
    in_data_directory(tmp_path, 9)
    newest = in_data_directory(tmp_path, 10)
    (in_data_directory(tmp_path, 11) / "metadata.json").write_text("corrupt")
    set_aside = in_data_directory(tmp_path, 12)
    set_aside.rename(set_aside.with_name("discarded-2-12"))
    assert backup.newest_in(tmp_path) == newest


def test_without_a_snapshot_the_daemon_has_to_run(tmp_path):
    with fails_with(NotFound, f"no snapshot in {tmp_path}", hint="Start it"):
        backup.newest_in(tmp_path)


def test_a_saved_file_is_private_dated_and_complete(tmp_path):
    target = tmp_path / "saved"
    summary = backup.save(in_data_directory(tmp_path, 90), target, CHANGED_MS)
    assert target.read_bytes() == snapshot_file(saved_ms=CHANGED_MS)
    assert (summary.utc_ms, target.stat().st_mode & 0o777) == (CHANGED_MS, 0o600)


def test_a_corrupt_snapshot_replaces_no_earlier_file_and_leaves_nothing(tmp_path):
    source, target = in_data_directory(tmp_path, 90), tmp_path / "saved"
    (source / "data").write_bytes(b"corrupt")
    target.write_text("earlier")
    with fails_with(DataDamaged, "chunk 0 has a bad checksum"):
        backup.save(source, target)
    assert (target.read_text(), {*os.listdir(tmp_path)}) == ("earlier", {"saved", "snapshots"})


def test_a_target_that_cannot_be_a_file_is_named(tmp_path):
    source = in_data_directory(tmp_path, 90)
    with fails_with(InvalidArgument, f"{tmp_path} is a directory", hint="name of a file"):
        backup.save(source, tmp_path)
    with fails_with(NotFound, f"no directory {tmp_path / 'new'}", hint="Create it"):
        backup.save(source, tmp_path / "new" / "saved")


@pytest.mark.parametrize(
    ("number", "kind", "message", "hint"),
    [
        (errno.ENOENT, NotFound, "/mnt/file: there is no such file", ""),
        (errno.EACCES, Permission, "/mnt/file: Permission denied", "the user that runs the daemon"),
        (errno.ENOSPC, DiskFailed, "No room left on the disk of /mnt", ""),
    ],
)
def test_an_error_of_the_file_system_is_put_into_words(number, kind, message, hint):
    with fails_with(kind, message, hint=hint), backup.user_errors("/mnt"):
        raise OSError(number, os.strerror(number), "/mnt/file")


def with_chunk(records):
    info, data = parts(snapshot_file())
    return encode_metadata(info) + data + seal_chunk(1, records)


def with_other_counts():
    info, data = parts(snapshot_file(tasks=2))
    return encode_metadata(evolve(info, kinds=info.kinds[:1])) + data


CORRUPTIONS = {
    "its metadata have a bad checksum": lambda: b" " + snapshot_file(),
    "chunk 0 has a bad checksum": lambda: snapshot_file()[:-1],
    "chunk 1 has a bad checksum": lambda: snapshot_file() + b"x",
    "chunk 1 does not decode: ": lambda: with_chunk(b"\0\0\0\1\xff"),
    "chunk 1 is too large": lambda: with_chunk(bytes(16 * 1024 * 1024 + 1)),
    "its data do not match its metadata": with_other_counts,
}


@pytest.mark.parametrize("part", CORRUPTIONS)
def test_the_file_and_its_corrupt_part_are_named(tmp_path, part):
    path = tmp_path / "saved"
    path.write_bytes(CORRUPTIONS[part]())
    with fails_with(DataDamaged, f"{path} is corrupt: {part}"):
        backup.summarize(path)
    with fails_with(DataDamaged, f"the backup's snapshot is corrupt: {part}"):
        backup.summarize(path.read_bytes())


@pytest.mark.parametrize(
    "content", [b"", b"default: none\nrules: []\n", b'{"a": 1}\n', b"\x1f\x8b"]
)
def test_another_kind_of_file_is_not_called_corrupt(tmp_path, content):
    path = tmp_path / "access.yaml"
    path.write_bytes(content)
    with fails_with(DataDamaged, f"{path} is not a snapshot", hint="nefia snapshot save"):
        backup.summarize(path)


def test_a_newer_format_asks_for_the_newer_nefia(tmp_path, monkeypatch):
    (tmp_path / "saved").write_bytes(snapshot_file())
    monkeypatch.setattr(snapshot_format, "SNAPSHOT_FORMAT", 0)
    with fails_with(NewerFormat, tmp_path / "saved", "format 1", "up to 0", hint="newer nefia"):
        backup.summarize(tmp_path / "saved")


def test_the_first_line_tells_an_operator_what_the_file_holds():
    content = snapshot_file(saved_ms=CHANGED_MS)
    line = json.loads(content.splitlines()[0])
    del line["info"]
    assert line == {
        "format": 1,
        "id": "2-90",
        "cluster_id": "cluster-a",
        "index": 90,
        "term": 2,
        "version": "1.0",
        "members": ["node-1", "node-2"],
        "kinds": {"counters": [1, len(Encoder(state(90, tasks=0)).next_chunk())]},
        "data_bytes": len(parts(content)[1]),
        "saved_ms": CHANGED_MS,
    }


@pytest.mark.parametrize(("spare_bytes", "records"), [(0, 1), (1, 2)])
def test_a_chunk_ends_with_the_record_that_fills_it(monkeypatch, spare_bytes, records):
    tasks = state(90)[1:]
    record_bytes = len(Encoder(tasks[:1]).next_chunk())
    monkeypatch.setattr(snapshot_format, "CHUNK_BYTES", record_bytes + spare_bytes)
    assert Encoder(tasks).next_chunk() == b"".join(
        snapshot_format.encode_record(task) for _, task in tasks[:records]
    )
