"""Checks below a real helper, which misbehave as it does; and what the kernel says of links."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import CommandConfig, WireguardConfig
from nefia.services.checks import health
from nefia.services.checks.client import Checks
from nefia.services.checks.eligibility import why_unreadable
from nefia.services.interface import Tenure
from tests.hosts import Host, needs, needs_hosts
from tests.processes import lives, pid_in
from tests.waiting import LIMIT_SECONDS, eventually

TENURE = Tenure("node-1", "cluster", 7, "it was elected")


@pytest.fixture
async def checks(nursery: trio.Nursery) -> Checks:
    made = Checks(TrioNodeClock())
    nursery.start_soon(made.run)
    return made


@pytest.fixture
async def vitals(nursery: trio.Nursery) -> health.Health:
    made = health.Health("node-1", TrioNodeClock())
    nursery.start_soon(made.run)
    return made


async def ask(checks: Checks, script: str, timeout: float = LIMIT_SECONDS) -> str:
    return await checks.ask("key", ("sh", "-c", script), timeout, {})


async def abandon_one(checks: Checks, path: Path) -> int:
    """A check that still runs, as after a reload; its pid."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, checks, f"echo $$ >{path}; exec sleep 100")
        await eventually(lambda: path.exists() and bool(path.read_text()))
        nursery.cancel_scope.cancel()
    return pid_in(path)


async def helper_of(checks: Checks) -> int:
    return int((await ask(checks, "echo $PPID; false")).rpartition(" ")[2])


async def test_a_check_that_nobody_awaits_does_not_fail_the_next(
    checks: Checks, tmp_path: Path
) -> None:
    pid = await abandon_one(checks, tmp_path / "pid")
    assert await ask(checks, "true") == ""
    assert not lives(pid)


async def test_checks_end_with_the_daemon(tmp_path: Path) -> None:
    checks = Checks(TrioNodeClock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(checks.run)
        pid = await abandon_one(checks, tmp_path / "pid")
        nursery.cancel_scope.cancel()
    await eventually(lambda: not lives(pid))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_lost_helper_is_no_failed_check(checks: Checks, number: int) -> None:
    os.kill(await helper_of(checks), number)
    assert await ask(checks, "true", 1.0) == ""


async def test_a_check_is_over_when_it_exits(checks: Checks, tmp_path: Path) -> None:
    assert await ask(checks, f"sleep 100 & echo $! >{tmp_path}/pid") == ""
    await eventually(lambda: not lives(pid_in(tmp_path / "pid")))


@pytest.mark.parametrize("script", ["yes", "exec sleep 100 >&- 2>&-"])
async def test_or_when_its_time_is(checks: Checks, script: str) -> None:
    helper = await helper_of(checks)
    assert await ask(checks, script, 0.1) == "sh took longer than 0.1 s"
    assert await helper_of(checks) == helper


@needs()
async def test_a_check_has_no_more_than_its_service(
    vitals: health.Health, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET", "of the daemon")
    check = ("sh", "-c", "echo $(id -G) $USER $NEFIA_TERM $SECRET; false")
    config = CommandConfig(name="app", run=("true",), check=check, user="nobody")
    assert await vitals.check(config, TENURE) == "sh: exit code 1: 65534 nobody 7"


async def test_nothing_is_imported_from_the_working_directory(
    checks: Checks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "json.py").write_text("raise SystemExit")
    monkeypatch.chdir(tmp_path)
    assert await ask(checks, "true") == ""


async def test_a_link_that_went_while_the_service_started(
    vitals: health.Health, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "NEW_LINK_SECONDS", 0.01)
    await eventually(lambda: vitals.links.is_known)
    tunnel = WireguardConfig(name="tunnel", config=Path("/no-such-link.conf"))
    with trio.fail_after(LIMIT_SECONDS):
        assert await vitals.failure(tunnel, TENURE) == "there is no interface no-such-link"


def test_who_lacks_a_program_could_not_serve() -> None:
    assert why_unreadable([CommandConfig(name="app", run=("sh", "-c", "/not/yet"))]) == ""
    assert why_unreadable([CommandConfig(name="app", run=("/no/app",))]) == "/no/app cannot be run"


WATCH = """
import trio
from nefia.base.clock import TrioNodeClock
from nefia.services.checks.links import Links
async def main():
    links = Links(TrioNodeClock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(links.run)
        while not links.is_known:
            await links.changed.wait()
        nursery.cancel_scope.cancel()
    print(links.why_down("eth0"))
trio.run(main)
"""


@needs_hosts
def test_the_name_of_an_interface_may_be_any_bytes() -> None:
    with Host() as host:
        host.run("ip", "link", "add", os.fsdecode(b"x\xff"), "type", "bridge")
        assert host.run(sys.executable, "-c", WATCH) == "there is no interface eth0\n"
