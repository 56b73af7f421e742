"""Knows what a power cut would leave of a directory tree, if the disk keeps only what was synced.

The tests with crashes run on a real file system, whose cache still has every name afterwards. So
they cannot notice that the sync of a directory is missing.
"""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from nefia.storage import commit_mark, files
from nefia.storage.locking import LOCK_FILE
from nefia.storage.wal.direct_writer import File

HINTS = (LOCK_FILE, commit_mark.FILE_NAME)
"""These files may be lost."""

Content = bytes | dict[str, int]
"""A file's bytes, or a directory's inodes by name."""


def _content(path: Path) -> Content:
    if path.is_dir():
        return {each.name: each.stat().st_ino for each in path.iterdir() if each.name not in HINTS}
    return path.read_bytes()


class Syncs:
    """Remembers the content of each inode at its last sync, and checks every rename."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._root = root
        self._synced: dict[int, Content] = {}
        self.sync_all()
        # A segment's write includes its sync, which `test_direct_writer` shows.
        for owner, name in ((os, "fsync"), (os, "fdatasync"), (File, "write")):
            monkeypatch.setattr(owner, name, self._recorded(getattr(owner, name)))
        rename = files.rename

        def checked_rename(old: Path, new: Path) -> None:
            unsynced = self._unsynced(old)
            assert not unsynced, f"{new} gets its name before the sync of {', '.join(unsynced)}"
            rename(old, new)

        monkeypatch.setattr(files, "rename", checked_rename)

    def _recorded(self, sync: Callable[..., None]) -> Callable[..., None]:
        def recorded(file: int | File, *arguments: object) -> None:
            sync(file, *arguments)
            self._record(Path(f"/proc/self/fd/{getattr(file, 'fd', file)}"))

        return recorded

    def _record(self, path: Path) -> None:
        self._synced[path.stat().st_ino] = _content(path)

    def sync_all(self) -> None:
        """Count what the test itself has written as durable."""
        for path in (self._root, *self._root.rglob("*")):
            self._record(path)

    def _unsynced(self, path: Path) -> list[str]:
        synced = self._synced.get(path.stat().st_ino)
        content = _content(path)
        if isinstance(content, bytes):
            return [] if content == (synced or b"") else [f"the content of {path}"]
        names = synced if isinstance(synced, dict) else {}
        found = []
        for name, inode in content.items():
            if names.get(name) != inode:
                found.append(f"the name {path / name}")
            found += self._unsynced(path / name)
        return found

    def check(self) -> None:
        """Assert that a power cut would lose nothing. It may bring deleted files back."""
        unsynced = self._unsynced(self._root)
        assert not unsynced, f"a power cut may lose {', '.join(unsynced)}"
