"""Each service has a cgroup, which holds even the processes that a search of /proc cannot
attribute."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from nefia.config.schema.top_level import MAX_SERVICES
from nefia.guard.ipc import MAX_LEASE_SECONDS, Ask, Statuses
from nefia.guard.processes import recorded_cgroup
from nefia.linux import cgroups
from nefia.services.guard_client.fallback_fencing import fence_without_guard
from tests.guard.guard_driver import guard, hook, shell
from tests.guard.hidden_processes import (
    NO_CGROUPS,
    NO_WATCHDOG,
    needs_cgroups,
    start_hidden,
    survives,
    without,
)
from tests.processes import lives, pid_in
from tests.waiting import until

pytestmark = [needs_cgroups, pytest.mark.realtime]


@pytest.fixture(params=[True, False], ids=["with", "without"])
def has_cgroups(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    without(monkeypatch, NO_WATCHDOG if request.param else f"{NO_WATCHDOG}; {NO_CGROUPS}")
    return request.param


@pytest.fixture
def other_cgroup() -> Iterator[Path]:
    group = cgroups.directory_of(os.getpid()) / f"nefia-test-{os.getpid()}"
    group.mkdir()
    yield group
    cgroups.kill(group)
    until(lambda: not cgroups.is_populated(group), "it is empty")
    cgroups.remove(group)


def test_a_hidden_process_ends_with_its_service(tmp_path: Path, has_cgroups: bool) -> None:
    with guard(tmp_path) as process:
        pid = start_hidden(process)
        assert process.stop("app") == ""
        assert survives(pid) != has_cgroups
        process.send(Ask())
        assert bool(process.receive(Statuses).means.no_cgroup) != has_cgroups


def test_a_hidden_process_is_gone_before_the_next_guard(tmp_path: Path, has_cgroups: bool) -> None:
    with guard(tmp_path) as process:
        pid = start_hidden(process)
        process.kill()
    with guard(tmp_path):
        assert survives(pid) != has_cgroups


def test_the_next_guard_may_run_in_another_cgroup(
    tmp_path: Path, other_cgroup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as first:
        without(first, f"{NO_WATCHDOG}; launch.cgroups.join(launch.Path({str(other_cgroup)!r}))")
        with guard(tmp_path) as process:
            pid = start_hidden(process)
            process.kill()
    with guard(tmp_path):
        assert not survives(pid)
    assert not [each for each in other_cgroup.iterdir() if each.is_dir()]


def test_the_daemon_kills_the_cgroup_of_a_dead_guard(tmp_path: Path, monkeypatch) -> None:
    without(monkeypatch, NO_WATCHDOG)
    with guard(tmp_path) as process:
        pid = start_hidden(process)
        process.kill()
    fence_without_guard(tmp_path, [])
    until(lambda: not lives(pid), "its end")


def test_a_process_that_moves_out_is_still_found(tmp_path: Path, other_cgroup: Path) -> None:
    """`su` does this. Its parent stays in the cgroup."""
    moves = f"echo 0 > {other_cgroup}/cgroup.procs; echo $$ > {tmp_path}/pid; exec sleep 100"
    with guard(tmp_path) as process:
        assert process.begin() == ""
        assert process.start(shell(f"sh -c '{moves}'; true", stop_timeout=0.1)) == ""
        pid = pid_in(tmp_path / "pid")
        assert process.stop("app") == ""
        assert not survives(pid)


def test_all_services_fit_and_leave_no_cgroup(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        group = recorded_cgroup(tmp_path)
        assert process.begin(lease=MAX_LEASE_SECONDS, budget=30) == ""
        assert process.start(hook("true")) == ""
        for number in range(1, MAX_SERVICES):
            # In the emulated guest, starting them all can take longer than any lease.
            process.renew(MAX_LEASE_SECONDS)
            assert process.start(shell("exec sleep 900", name=f"cgroup.procs{number}")) == ""
        until(lambda: len(cgroups.members(group)) == MAX_SERVICES - 1, "all run")
        pids = cgroups.members(group)
        assert len(set(map(cgroups.path_of, pids))) == len(pids)
        process.end()
        assert not any(map(lives, pids))
        assert not group.exists()
