"""No single stuck process defeats fencing, even if it cannot be killed."""

import os
import signal
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trio

from nefia.base.errors import GuardLost
from nefia.guard.ipc import LOCK_NAME, Ask, Gone, LeaseHeld, Over, Statuses
from nefia.guard.kinds import systemd
from nefia.guard.watchdog import TITLE
from nefia.linux import cgroups
from nefia.linux.syscalls import boottime, is_locked
from nefia.services.guard_client import client as guard_client
from nefia.services.guard_client.client import open_guard
from nefia.services.interface import Remains
from tests.guard import guard_driver
from tests.guard.guard_driver import GuardProcess, guard, shell
from tests.guard.hidden_processes import (
    NO_CGROUPS,
    NO_WATCHDOG,
    detaching,
    needs_cgroups,
    start_hidden,
    survives,
    without,
)
from tests.lab.freezer import has_freezer, unkillable
from tests.processes import lives, pid_in
from tests.services.real_guard import CLOCK, TENURE, begin, guard_of, lost, over
from tests.waiting import SLOWDOWN, eventually, until

pytestmark = pytest.mark.realtime

needs_freezer = pytest.mark.skipif(not has_freezer(), reason="needs the freezer of cgroup v1")
LEASE, BUDGET = 1.0 * SLOWDOWN, 1.0 * SLOWDOWN


def watchdogs_of(process: GuardProcess) -> list[int]:
    """They are the only processes with this title that have the guard's lock."""
    lock, found = str(process.state_dir / LOCK_NAME), []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_one = (entry / "cmdline").read_bytes().rstrip(b"\0") == TITLE.encode()
            if is_one and lock in map(os.readlink, (entry / "fd").iterdir()):
                found.append(int(entry.name))
    return found


def watchdog_of(process: GuardProcess) -> int | None:
    return next(iter(watchdogs_of(process)), None)


def serve_briefly(process: GuardProcess) -> tuple[list[int], float]:
    """Start a service with a hidden process. Return its PIDs, and when the successor may start."""
    assert process.begin(lease=LEASE, budget=BUDGET) == ""
    path = process.state_dir / "pid"
    process.begin_start(shell(detaching(path, "unmarked")))
    files = (path, path.with_suffix(".main"))
    until(lambda: process.renew(LEASE) or all(map(Path.exists, files)), "it runs")
    process.renew(LEASE)
    lease_end = boottime() + LEASE
    process.send(Ask())
    process.receive(Statuses)
    return [*map(pid_in, files)], lease_end + BUDGET


def sleep_until(when: float) -> None:
    time.sleep(max(0.0, when - boottime()))


@needs_freezer
@pytest.mark.parametrize(
    "lacks", ["pass", NO_CGROUPS, NO_WATCHDOG], ids=["", "cgroups", "watchdog"]
)
def test_the_commands_of_an_unkillable_guard_end_in_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacks: str
) -> None:
    """The test is the daemon, and does nothing, as if it were frozen."""
    without(monkeypatch, lacks)
    with guard(tmp_path) as process:
        pids, successor_starts = serve_briefly(process)
        with unkillable(process.process.pid):
            sleep_until(successor_starts)
            assert [survives(pid) for pid in pids] == [lacks == NO_WATCHDOG] * 2
        assert process.wait() == -signal.SIGKILL


@needs_freezer
def test_an_unkillable_watchdog_delays_nothing(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        pids, successor_starts = serve_briefly(process)
        with unkillable(until(lambda: watchdog_of(process), "it has a watchdog")):
            sleep_until(successor_starts)
            assert not any(map(survives, pids))
            process.receive(Over)
            assert process.begin(2) == process.start(shell("exec sleep 100")) == ""


@needs_freezer
def test_a_watchdog_that_is_killed_is_replaced(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        pids, _ = serve_briefly(process)
        os.kill(first := until(lambda: watchdog_of(process), "the first"), signal.SIGKILL)
        until(lambda: process.renew(LEASE) or watchdog_of(process) not in (None, first), "another")
        assert all(map(lives, pids))
        with unkillable(process.process.pid):
            until(lambda: not any(map(lives, pids)), "the service ends")


def another(process: GuardProcess, first: int) -> int:
    def found() -> int | None:
        process.renew(LEASE)
        return next((pid for pid in watchdogs_of(process) if pid != first), None)

    return until(found, "another watchdog")


def test_a_stopped_watchdog_is_replaced(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        pids, _ = serve_briefly(process)
        os.kill(first := until(lambda: watchdog_of(process), "the first"), signal.SIGSTOP)
        another(process, first)
        until(lambda: process.renew(LEASE) or not lives(first), "the first ends")
        assert all(map(lives, pids))
    assert f"process {first} is stopped or frozen" in process.log.read_text()


@needs_freezer
def test_the_successor_of_a_frozen_watchdog_fences(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        pids, _ = serve_briefly(process)
        with unkillable(first := until(lambda: watchdog_of(process), "the first")):
            another(process, first)
            with unkillable(process.process.pid):
                until(lambda: not any(map(lives, pids)), "the service ends")


@needs_freezer
def test_status_says_that_it_is_stuck_while_no_other_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lease is not renewed, so that only the request for the status makes the guard look."""

    def why_missing() -> str:
        process.send(Ask())
        return process.receive(Statuses).means.no_watchdog

    without(monkeypatch, "import nefia.guard.watchdog as w; w.MAX_UNKILLABLE = 1")
    with guard(tmp_path) as process, ExitStack() as frozen:
        assert process.begin() == process.start(shell("exec sleep 100")) == ""
        frozen.enter_context(unkillable(first := until(lambda: watchdog_of(process), "the first")))
        until(lambda: why_missing() or len(watchdogs_of(process)) == 2, "the second")
        [second] = set(watchdogs_of(process)) - {first}
        with unkillable(second):
            assert f"process {second} is stopped or frozen" in until(why_missing, "it is listed")
        until(lambda: not why_missing(), "it has recovered")
        assert lives(second)


def test_it_leaves_a_renewed_tenure_and_the_clean_up_alone(tmp_path: Path) -> None:
    slow = f"sleep {BUDGET}; touch {tmp_path}/demoted"
    with guard(tmp_path) as process:
        pids, successor_starts = serve_briefly(process)
        assert process.start(guard_driver.hook("true", slow)) == ""
        until(lambda: process.renew(LEASE) or boottime() > successor_starts, "a tenure passes")
        process.receive(LeaseHeld)
        assert all(map(lives, pids))
        process.receive(Over)
        assert (tmp_path / "demoted").exists()
    until(lambda: not is_locked(tmp_path / LOCK_NAME), "the watchdog ends with its guard")
    assert "watchdog_fenced" not in process.log.read_text()
    assert "watchdog_replaced" not in process.log.read_text()


@needs_cgroups
@pytest.mark.parametrize("is_stopped", [False, True])
def test_it_empties_the_cgroup_of_a_dead_guard(tmp_path: Path, is_stopped: bool) -> None:
    with guard(tmp_path) as process:
        pid = start_hidden(process)
        watchdog = until(lambda: watchdog_of(process), "it has a watchdog")
        if is_stopped:
            os.kill(watchdog, signal.SIGSTOP)
        process.kill()
    until(lambda: not lives(pid) and not lives(watchdog), "both end")


def test_status_says_if_there_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    without(monkeypatch, "launch.Watchdog._fork = lambda _: open('/no/memory')")
    with guard(tmp_path) as process:
        assert process.begin() == process.start(shell("exec sleep 100")) == ""
        process.send(Ask())
        assert "cannot be started" in process.receive(Statuses).means.no_watchdog


@needs_freezer
def test_a_service_is_not_gone_while_it_cannot_be_killed(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        pids, _ = serve_briefly(process)
        assert process.start(shell("exec sleep 100", name="other")) == ""
        with unkillable(pids[1]):
            assert process.receive(Gone) == Gone("other", is_cleaned_up=False)
            assert not process.has_sent(Gone, within=BUDGET)
        assert process.receive(Gone) == Gone("app", is_cleaned_up=False)


@pytest.fixture
def gates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(systemd, "GATES", tmp_path / "gates")
    return systemd.GATES


def test_a_unit_that_is_killed_for_its_guard_cannot_restart(gates: Path) -> None:
    """The stuck guard keeps its lock, so systemd's Restart= would pass the gate."""
    unit = systemd._Unit("nefia-test-none.service")
    unit.open_gate({})
    assert systemd.units_of(os.getpid() + 1) == []
    for _ in range(2):
        assert systemd.units_of(os.getpid()) == [unit.name]
        systemd.kill_unit(unit.name)
        assert not unit.gate.exists()
    unit.fence()


@needs_freezer
@needs_cgroups
@pytest.mark.parametrize("is_sandboxed", [False, True])
async def test_the_daemon_fences_for_an_unkillable_guard_and_says_what_may_remain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_sandboxed: bool
) -> None:
    """The shipped unit mounts the daemon's cgroups read-only."""

    def read_only(*_):
        raise OSError(30, "Read-only file system")

    without(monkeypatch, NO_WATCHDOG)
    if is_sandboxed:
        monkeypatch.setattr(cgroups, "_write", read_only)
    config = shell(detaching(tmp_path / "pid", "unmarked"))
    stuck = GuardProcess(tmp_path, listens=True)
    try:
        stuck.connect()
        stuck.connection.close()
        async with open_guard([config], tmp_path, CLOCK) as client:
            await begin(client)
            await client.service(config).start(TENURE)
            pid = await trio.to_thread.run_sync(pid_in, tmp_path / "pid")
            with unkillable(stuck.process.pid):
                client.end("the lease is over")
                assert "cannot be killed" in (await lost(client)).message
                await eventually(lambda: not lives(pid), 5 * SLOWDOWN)
                assert client.remains == {"app": Remains.SERVICE}
            await over(client)
            assert client.remains == {}
    finally:
        stuck.kill()


@needs_freezer
async def test_an_idle_guard_that_is_unkillable_keeps_no_tenure_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its node would otherwise stay eligible, and lead without services."""
    monkeypatch.setattr(guard_client, "STATUS_SECONDS", 0.1)
    monkeypatch.setattr(guard_client, "IDLE_TIMEOUT_SECONDS", BUDGET)
    async with open_guard([], tmp_path, CLOCK) as client:
        await over(client)
        with unkillable(guard_of(tmp_path)), trio.fail_after(10 * SLOWDOWN):
            with pytest.raises(GuardLost, match="cannot be killed"):
                await client.begin(1, boottime() + 60, BUDGET)
            await client.unavailable()
        await over(client)


async def test_a_new_daemon_doubts_that_the_services_of_a_silent_guard_are_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard_client, "CONFIRMATION_SECONDS", 0.1)
    with guard(tmp_path, listens=True) as stuck:
        stuck.connection.close()
        stuck.process.send_signal(signal.SIGSTOP)
        try:
            async with open_guard([shell("true")], tmp_path, CLOCK) as client:
                await eventually(lambda: client.remains == {"app": Remains.SERVICE}, 5 * SLOWDOWN)
                stuck.process.send_signal(signal.SIGCONT)
                await over(client)
                assert client.remains == {}
        finally:
            stuck.process.send_signal(signal.SIGCONT)
