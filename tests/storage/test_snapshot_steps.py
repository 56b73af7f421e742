"""A write is atomic: a failure between its steps leaves the disk as it was."""

from pathlib import Path

import pytest

from nefia.base import errors
from nefia.raft.configuration import Configuration
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, SnapshotMeta
from nefia.storage.file_store import open_store
from tests.storage.logs import filled, loaded, marked

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("entries", [(), (marked(501),)], ids=["alone", "with entries"])
async def test_a_snapshot_that_is_cut_short_leaves_the_old_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entries: tuple[Entry, ...]
) -> None:
    """The old log is dropped, and the process dies before it records the new base."""
    path = await filled(tmp_path)
    before = loaded(path)
    store = await open_store(tmp_path, "node-1")

    def cut_short(*_: object) -> None:
        raise OSError(5, "planted")

    monkeypatch.setattr("nefia.storage.wal.stable_store.StableStore.write", cut_short)
    snapshot = SnapshotMeta(500, 3, Configuration(), 0)
    with pytest.raises(errors.DiskFailed):
        await store.write(Write(4, snapshot=snapshot, entries=entries))
    await store.close()
    assert before.last_index == 200
    assert loaded(path) == before
