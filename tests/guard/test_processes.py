"""The guard's conclusions from /proc, which cannot be read atomically."""

import os
import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest
from attrs import evolve

from nefia.base import procfs
from nefia.guard import processes


def test_a_descendant_that_the_list_misses_still_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """That happens to a process forked after the listing, by a parent that has since exited."""
    monkeypatch.setattr(procfs, "_read_processes", lambda names: ())
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        assert processes.Children("mark").census() == (frozenset(), True)


def test_a_missed_descendant_is_killed_with_its_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a process forks and exits repeatedly, the listing has only those that have exited."""
    forks = ["sh", "-c", "(sleep 10; echo survived) & exit"]
    with subprocess.Popen(forks, stdout=subprocess.PIPE, start_new_session=True) as first:
        os.waitid(os.P_PID, first.pid, os.WEXITED | os.WNOWAIT)
        listed = [each for each in procfs.all_processes() if each.pid == first.pid]
        monkeypatch.setattr(procfs, "_read_processes", lambda names: listed)
        processes.Children("mark").kill_all()
        assert first.communicate()[0] == b""


@pytest.mark.parametrize("lists", {False, procfs._LISTS_CHILDREN})
def test_the_child_of_any_thread_is_found(monkeypatch: pytest.MonkeyPatch, lists: bool) -> None:
    monkeypatch.setattr(procfs, "_LISTS_CHILDREN", lists)
    code = "import os, threading; threading.Thread(target=os.system, args=['echo $$; cat']).start()"
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe) as child:
        assert child.stdout is not None
        grandchild = int(child.stdout.readline())
        found = [each.pid for each in processes.Children("mark")._descendants()]
        assert found.index(child.pid) < found.index(grandchild)


@pytest.mark.parametrize(("parent", "group"), [(0, -1), (4711, 4711)], ids=["reaped", "reused"])
def test_a_pid_that_is_no_longer_a_descendants_gets_no_signal(
    monkeypatch: pytest.MonkeyPatch, parent: int, group: int
) -> None:
    """/proc shows the group -1 for a process that is being reaped. Killing that group kills PID
    1.
    """
    signalled: list[int] = []
    (own,) = procfs._read_processes([str(os.getpid())])
    listed = evolve(own, pid=4712, parent=parent, group=group)
    monkeypatch.setattr(procfs, "_read_processes", lambda names: [listed])
    monkeypatch.setattr(processes, "_signal", lambda pid, number: signalled.append(pid))
    processes.Children("mark").kill_all()
    assert signalled == []


def test_one_scan_serves_the_signals_to_all_services(monkeypatch: pytest.MonkeyPatch) -> None:
    """With one scan each, 30 services of nine processes take four times the stop budget."""
    below = processes.Children("mark")
    look = Mock(wraps=below._descendants)
    monkeypatch.setattr(below, "_descendants", look)
    pipe, marked = subprocess.PIPE, os.environ | {processes.MARK: "mark/29"}
    stubborn = ["sh", "-c", "trap '' TERM; echo; read line"]
    with subprocess.Popen(stubborn, stdin=pipe, stdout=pipe, env=marked) as last:
        assert last.stdout is not None
        last.stdout.readline()
        for run in range(30):
            below.send(signal.SIGTERM, run)
            below.kill(run)
    assert (last.returncode, look.call_count) == (-signal.SIGKILL, 1)
