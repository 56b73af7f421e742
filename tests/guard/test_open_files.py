"""The guard finds the files that real processes hold open for writing, and no others."""

import os
import pwd
import socket
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from nefia.guard import open_files
from nefia.guard.ipc import Answered, AskOpenFiles, OpenFile, decode_from_guard, encode
from nefia.guard.open_files import MAX_DIRECTORIES, written_outside
from tests.config.pushed_files import as_root
from tests.guard.guard_driver import guard


@pytest.fixture
def rows(tmp_path):
    """A file with data, in /lib/db/wal below `tmp_path`."""
    path = tmp_path / "lib/db/wal/rows"
    path.parent.mkdir(parents=True)
    path.write_text("17")
    return path


@contextmanager
def holding(script, *arguments, prefix=()):
    """Yield the PID of a shell that has run the script."""
    argv = [*prefix, "sh", "-ec", f"{script}; echo >&0; read line", *arguments]
    ours, theirs = socket.socketpair()
    with ours, theirs, subprocess.Popen(argv, stdin=theirs) as process:
        theirs.close()
        try:
            assert ours.recv(1)
            yield process.pid
        finally:
            process.kill()


def found(pid, *allowed):
    files = written_outside([pid], [*map(str, allowed)])
    return [(os.fsdecode(each.path), os.fsdecode(each.directory)) for each in files]


@pytest.mark.parametrize("redirection", ["3>>", "3<>"])
def test_a_file_counts_unless_it_is_in_an_allowed_directory(rows, redirection):
    with holding(f'exec {redirection} "$0"', rows) as pid:
        assert [path for path, _ in found(pid)] == [str(rows)]
        assert found(pid, rows.parent.parent) == []
        assert found(pid, rows) == []
        assert found(pid, str(rows.parent)[:-1]) != []
    assert found(pid) == []


@pytest.mark.parametrize(
    "script",
    [
        pytest.param('exec 3< "$0"', id="read"),
        pytest.param('exec 3> "$0"', id="empty"),
        pytest.param('exec 3>> "$0"; rm "$0"', id="deleted"),
        pytest.param('exec >> "$0" 2>&1 3>&1', id="output"),
        pytest.param("exec 3> /dev/null", id="device"),
        pytest.param("exec 3>> /sys/kernel/mm/ksm/run", id="kernel", marks=as_root),
    ],
)
def test_what_keeps_no_data_does_not_count(rows, script):
    if "/sys/" in script and not os.access("/sys/kernel/mm/ksm/run", os.W_OK):
        pytest.skip("needs a writable /sys")
    with holding(script, rows) as pid:
        assert found(pid) == []


def test_a_declared_link_stands_for_its_target(rows, tmp_path):
    (tmp_path / "declared").symlink_to(rows.parent.parent)
    with holding('exec 3>> "$0"', rows) as pid:
        assert found(pid, tmp_path / "declared") == []


def test_a_link_that_leaves_the_declared_directory_does_not_hide_its_target(rows, tmp_path):
    (tmp_path / "declared").mkdir()
    (tmp_path / "declared/wal").symlink_to(rows.parent)
    with holding('exec 3>> "$0"', tmp_path / "declared/wal/rows") as pid:
        assert [path for path, _ in found(pid, tmp_path / "declared")] == [str(rows)]


@as_root
def test_a_unit_may_mount_the_declared_directory_elsewhere(rows, tmp_path):
    if subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("needs mount namespaces")
    (tmp_path / "inside").mkdir()
    script = 'mount --bind "$0" "$1"; exec 3>> "$1/rows"'
    with holding(script, rows.parent, tmp_path / "inside", prefix=("unshare", "--mount")) as pid:
        assert found(pid) != []
        assert found(pid, rows.parent) == []


@as_root
def test_the_directory_to_declare_is_the_highest_that_the_files_owner_has(rows):
    with holding('exec 3>> "$0" 4>> "$0"', rows) as pid:
        assert found(pid) == [(str(rows), str(rows.parent))]
        for each in (rows, rows.parent, rows.parent.parent):
            os.chown(each, pwd.getpwnam("nobody").pw_uid, -1)
        assert found(pid) == [(str(rows), str(rows.parent.parent))]


def test_a_look_is_bounded_and_its_answer_takes_any_name(tmp_path, monkeypatch):
    monkeypatch.setattr(open_files, "_own_directory", lambda path, _: os.path.dirname(path))
    with ExitStack() as stack:
        descriptors = []
        for number in range(MAX_DIRECTORIES + 1):
            directory = tmp_path / os.fsdecode(b"\xff%d" % number)
            directory.mkdir()
            file = stack.enter_context(open(directory / "rows", "wb", buffering=0))
            file.write(b"17")
            descriptors.append(file.fileno())
        # pytest's own process may hold further files, such as the log of the run.
        holder = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=descriptors)
        stack.enter_context(holder)
        files = tuple(written_outside([holder.pid], []))
        monkeypatch.setattr(open_files, "MAX_DESCRIPTORS", 1)
        assert len(written_outside([holder.pid], [])) <= 1
    assert len(files) == MAX_DIRECTORIES
    assert decode_from_guard(encode(Answered(1, "", open_files=files))).open_files == files
    longest = OpenFile(b"\1" * 4096, b"\1" * 4096)
    assert encode(Answered(1, "", open_files=(longest,) * MAX_DIRECTORIES))


def test_a_real_guard_answers_for_a_unit_without_processes(tmp_path):
    with guard(tmp_path) as process:
        assert process.ask(lambda seq: AskOpenFiles(seq, "nefia-none.service", ())) == ""
