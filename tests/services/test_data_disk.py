"""The daemon reads real directories in threads, and gives up on one that hangs."""

import errno
import os
import threading

import pytest

from nefia.base import linux
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import Permission
from nefia.config.data_places import Place, token_file
from nefia.config.schema.services import HookConfig
from nefia.services.data import directories, disk

TOKEN = "0123456789abcdef" * 2


async def test_it_tells_what_the_directory_has(tmp_path):
    share = Place(str(tmp_path), is_shared=True)
    reader = disk.Disk(TrioNodeClock())
    assert await reader.places_of(HookConfig(name="shop", shared_data=(share.path,))) == [share]
    assert not await reader.has_mark(share, TOKEN)
    (tmp_path / token_file(TOKEN)).touch()
    assert await reader.has_mark(share, TOKEN)
    assert not await reader.has_files(share.path)
    empty = await reader.digest(share.path)
    (tmp_path / "db").write_text("rows")
    assert await reader.has_files(share.path)
    assert await reader.digest(share.path) != empty


async def test_a_directory_keeps_its_identity_until_it_is_replaced(tmp_path):
    (path := tmp_path / "rows").mkdir()
    place = Place(str(path), is_shared=False)
    reader = disk.Disk(TrioNodeClock())
    first = await reader.identity_of(place)
    path.chmod(0o700)
    assert await reader.identity_of(place) == first
    path.rmdir()
    path.mkdir()  # On ext4 it gets the same inode number.
    assert await reader.identity_of(place) != first


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EACCES], ids=["no free watch", "mode 0711"])
async def test_a_directory_that_cannot_be_watched_gives_no_error(tmp_path, monkeypatch, code):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(linux, "inotify_add_watch", refuse)
    assert directories.identity_of(Place(str(tmp_path), is_shared=False)) is None


async def test_a_share_that_hangs_takes_one_thread(monkeypatch):
    def hang(path):
        looks.append(path)
        answered.wait()

    looks = []
    answered = threading.Event()
    monkeypatch.setattr(directories, "has_files", hang)
    monkeypatch.setattr(disk, "LOOK_SECONDS", 0.01)
    reader = disk.Disk(TrioNodeClock())
    try:
        for _ in range(3):
            with pytest.raises(Permission, match="has not answered"):
                await reader.has_files("/mnt/nas")
        assert len(looks) <= 1
    finally:
        answered.set()


def test_a_failing_disk_is_not_taken_for_another_directory(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "getxattr", fail)
    with pytest.raises(OSError, match="Input/output"):
        directories.has_mark(Place(str(tmp_path), is_shared=False), TOKEN)


def test_a_digest_leaves_out_no_directory_that_cannot_be_read(tmp_path, monkeypatch):
    def refuse(path, *arguments, **options):
        if path == "private":
            raise PermissionError(errno.EACCES, "Permission denied")
        return real_open(path, *arguments, **options)

    (tmp_path / "private").mkdir()
    real_open = os.open
    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(PermissionError):
        directories.digest(str(tmp_path))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_share_that_refuses_root_is_asked_as_its_owner(tmp_path):
    def create(directory):
        tries.append(directory)
        if len(tries) == 1:
            raise PermissionError
        os.mkdir("by-owner", dir_fd=directory)

    tries = []
    os.chown(tmp_path, 4242, 0)
    directories._in_share(str(tmp_path), create)
    (tmp_path / "afterwards").mkdir()
    assert (tmp_path / "by-owner").stat().st_uid == 4242
    assert (tmp_path / "afterwards").stat().st_uid == 0


def test_a_failed_sync_is_an_error():
    with pytest.raises(OSError, match="Bad file descriptor"):
        linux.syncfs(-1)
