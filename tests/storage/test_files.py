"""The file operations of the stores: foreign objects, bad sectors, and the words for a failure."""

import errno
import fcntl
import mmap
import os
from types import SimpleNamespace

import pytest

from nefia.base.errors import DataInUse, DiskFailed, OutOfResources
from nefia.storage import files
from nefia.storage.locking import DirectoryLock
from tests.storage.refusals import fails_with

PAGE = mmap.PAGESIZE


def failure(number, *filename):
    return OSError(number, os.strerror(number), *filename)


def test_a_file_in_the_way_of_a_directory_is_kept_and_only_the_newest(tmp_path):
    path = tmp_path / "snapshots"
    (tmp_path / "damaged-snapshots" / "older").mkdir(parents=True)
    path.write_text("foreign")
    files.make_directory(path)
    assert (tmp_path / "damaged-snapshots").read_text() == "foreign"
    assert path.stat().st_mode & 0o777 == 0o700
    with pytest.raises(FileExistsError):
        files.make_directory(path)


def replace_with_new_file(path, parts):
    files.write_new(path.with_name("new"), parts)
    files.replace(path.with_name("new"), path)


@pytest.mark.parametrize("write", [files.write_new, replace_with_new_file])
def test_a_directory_in_the_way_of_a_file_is_kept(tmp_path, write):
    (tmp_path / "state" / "foreign").mkdir(parents=True)
    write(tmp_path / "state", [b"one ", b"two"])
    assert (tmp_path / "state").read_bytes() == b"one two"
    assert os.listdir(tmp_path / "damaged-state") == ["foreign"]


def test_removing_a_link_leaves_the_directory_that_it_leads_to(tmp_path):
    (tmp_path / "target" / "content").mkdir(parents=True)
    (tmp_path / "link").symlink_to("target")
    files.remove(tmp_path / "link")
    assert [each.name for each in tmp_path.rglob("*")] == ["target", "content"]


@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, lambda path: path.symlink_to(path)])
def test_anything_but_a_regular_file_counts_as_missing(tmp_path, make):
    make(path := tmp_path / "state")
    with pytest.raises(FileNotFoundError, match="No regular file") as raised:
        files.read_regular(path)
    assert (raised.value.errno, raised.value.filename) == (errno.ENOENT, str(path))


def test_short_writes_are_continued(tmp_path, monkeypatch):
    write, pwrite = os.write, os.pwrite
    fd = files.open_new(tmp_path / "file")
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda fd, data: write(fd, data[:2]))
        patch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:2], offset))
        files.append(fd, b"0123456")
        files.write_at(fd, b"abcde", 1)
    os.close(fd)
    assert (tmp_path / "file").read_bytes() == b"0abcde6"


@pytest.mark.parametrize(("gently", "synced_kib"), [(False, {600}), (True, {256, 512, 600})])
def test_zeros_are_durable_and_gentle_ones_in_parts(tmp_path, monkeypatch, gently, synced_kib):
    sizes = set()
    monkeypatch.setattr(files, "sync", lambda fd: sizes.add(os.fstat(fd).st_size / 1024))
    fd = files.open_end(tmp_path / "file")
    files.append_zeros(fd, 600 * 1024, gently=gently)
    os.close(fd)
    assert sizes == synced_kib
    assert (tmp_path / "file").read_bytes() == bytes(600 * 1024)


@pytest.fixture
def pauses(monkeypatch):
    """The seconds that reads have paused for, with two retries after 1 s and 2 s."""
    slept = []
    monkeypatch.setattr(files, "READ_RETRY_SECONDS", (1, 2))
    monkeypatch.setattr(files, "time", SimpleNamespace(sleep=slept.append))
    return slept


@pytest.fixture
def read_with_bad_pages(tmp_path, monkeypatch, pauses):
    """Reads a file of the pages a to e, two at a time, from a disk that has lost some of them."""
    path, preadv = tmp_path / "file", os.preadv
    path.write_bytes(b"".join(letter.encode() * PAGE for letter in "abcd") + b"e")
    monkeypatch.setattr(files, "PART_BYTES", 2 * PAGE)

    def read(*bad):
        def flawed(fd, buffers, offset):
            if offset < path.stat().st_size and any(
                offset <= page * PAGE < offset + len(buffers[0]) for page in bad
            ):
                raise failure(errno.EIO)
            return preadv(fd, buffers, offset)

        monkeypatch.setattr(os, "preadv", flawed)
        return b"".join(files.read_past_cache(path))

    return read


def test_a_bad_page_costs_only_itself_and_one_round_of_pauses(read_with_bad_pages, pauses):
    assert read_with_bad_pages(2) == b"a" * PAGE + b"b" * PAGE + b"\xff" * PAGE + b"d" * PAGE + b"e"
    assert pauses == [1, 2]


def test_a_bad_last_page_does_not_lengthen_the_file(read_with_bad_pages):
    assert read_with_bad_pages(4)[4 * PAGE - 1 :] == b"d\xff"


def test_a_part_without_a_readable_page_is_more_than_a_bad_sector(read_with_bad_pages):
    with pytest.raises(files.Lost, match="Input/output error") as raised:
        read_with_bad_pages(2, 3)
    assert raised.value.errno == errno.EIO


def test_a_file_system_without_direct_io_is_read_through_the_cache(tmp_path, monkeypatch):
    real_open, tried = os.open, []

    def open_without_direct_io(path, flags):
        tried.append(bool(flags & os.O_DIRECT))
        if flags & os.O_DIRECT:
            raise failure(errno.EINVAL)
        return real_open(path, flags)

    (tmp_path / "file").write_bytes(b"content")
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_without_direct_io)
        assert list(files.read_past_cache(tmp_path / "file")) == [b"content"]
    assert tried == [True, False]


@pytest.mark.parametrize(
    ("error", "message", "is_full"),
    [
        (failure(errno.ENOSPC), "No room left on the disk of /data", True),
        (failure(errno.EDQUOT), "No room left on the disk of /data", True),
        (failure(errno.EIO), "The disk of /data failed: [Errno 5] Input/output error", False),
        (failure(errno.EACCES), "Cannot use /data: Permission denied", False),
        (failure(errno.EACCES, "/data/x"), "Cannot use /data/x: Permission denied", False),
    ],
)
def test_a_failure_names_the_place_and_the_true_cause(error, message, is_full):
    told = files.disk_failed("/data", error)
    assert (type(told), told.message, told.details) == (DiskFailed, message, {"full": is_full})
    assert ("owner and the mode" in told.hint) == isinstance(error, PermissionError)


@pytest.mark.parametrize("error", [MemoryError(), failure(errno.EMFILE)])
def test_a_lack_of_resources_is_not_blamed_on_the_disk(error):
    assert isinstance(files.disk_failed("/data", error), OutOfResources)


@pytest.mark.parametrize("has_pid", [True, False])
def test_a_locked_directory_names_the_process_to_stop(tmp_path, has_pid):
    holder = os.getpid() if has_pid else "unknown"
    (tmp_path / "lock").write_text("a longer text of an earlier holder")
    lock = DirectoryLock(tmp_path)
    if not has_pid:
        (tmp_path / "lock").write_bytes(b"")
    with fails_with(DataInUse, hint="stop that process") as raised:
        DirectoryLock(tmp_path)
    assert raised.value.message == f"{tmp_path} is in use by process {holder}"
    lock.release()
    lock.release()
    DirectoryLock(tmp_path).release()


def test_a_file_system_without_locks_is_not_taken_for_another_process(tmp_path, monkeypatch):
    descriptors = []

    def flock(fd, _):
        descriptors.append(fd)
        raise failure(errno.ENOLCK)

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(OSError, match="No locks available"):
        DirectoryLock(tmp_path)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(*descriptors)
