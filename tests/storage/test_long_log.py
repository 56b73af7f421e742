"""A log may be as large as the state, so opening and reading it take memory for only a part."""

import os
import tracemalloc

import pytest

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.storage.interface import Identity
from nefia.storage.wal import log_files
from nefia.storage.wal.direct_writer import File
from nefia.storage.wal.log_files import LogFiles

pytestmark = pytest.mark.slow

ENTRIES = 2_500
PAYLOAD = b"x" * 400


@pytest.mark.usefixtures("small_files")
def test_a_start_holds_only_a_part_of_the_log(tmp_path, monkeypatch):
    monkeypatch.setattr(
        log_files, "open_file", lambda path: File(os.open(path, os.O_RDWR), 1)
    )  # Thousands of synchronous writes would be slow.
    path = tmp_path / log_files.DIRECTORY
    log_files.create(path, Identity("node-1", "instance", "cluster"))
    log = LogFiles(path)
    log.begin(hard_state=HardState(1))
    for index in range(1, ENTRIES + 1):
        log.write(Write(index, entries=(Entry(index, 1, PAYLOAD),)))
    log.close()
    tracemalloc.start()
    try:
        log = LogFiles(path)
        log.begin()
        assert len(log.load(2_000).tail) == 4
        assert [entry.index for entry in log.read(1, ENTRIES, 2_000)] == [1, 2, 3, 4]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        log.close()
    assert peak_bytes < ENTRIES * len(PAYLOAD) * 2 // 3
