"""Misbehaving checks under a real helper, a misbehaving helper, and the kernel's link states."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import CommandConfig, WireguardConfig
from nefia.config.validation.programs import programs_run_by
from nefia.services import links
from nefia.services.checks import client, health
from nefia.services.checks.client import Checks
from nefia.services.checks.eligibility import why_unreadable
from nefia.services.interface import Tenure
from tests.lab.hosts import Host, needs, needs_hosts
from tests.processes import lives, pid_in
from tests.waiting import LIMIT_SECONDS, eventually

pytestmark = pytest.mark.slow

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
    """Start a check and abandon it, as a reload does. Return its pid."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, checks, f"echo $$ >{path}; exec sleep 100")
        await eventually(lambda: path.exists() and bool(path.read_text()))
        nursery.cancel_scope.cancel()
    return pid_in(path)


async def helper_of(checks: Checks) -> int:
    """The helper is the parent of the check's keeper."""
    return int(
        (await ask(checks, "cut -d')' -f2 /proc/$PPID/stat | cut -d' ' -f3; false")).rpartition(
            " "
        )[2]
    )


async def test_an_abandoned_check_does_not_fail_the_next(checks: Checks, tmp_path: Path) -> None:
    pid = await abandon_one(checks, tmp_path / "pid")
    assert await ask(checks, "true") == ""
    assert not lives(pid)


@pytest.mark.release
async def test_checks_end_with_the_daemon(tmp_path: Path) -> None:
    checks = Checks(TrioNodeClock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(checks.run)
        pid = await abandon_one(checks, tmp_path / "pid")
        nursery.cancel_scope.cancel()
    await eventually(lambda: not lives(pid))


SLOW_HELPER = """
import subprocess, sys, threading, time
from nefia.services.checks import helper

is_ending = threading.Event()

class SlowPopen(subprocess.Popen):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        is_ending.wait()
        time.sleep(0.05)

def kill(runner, kill=helper.CommandRunner.kill):
    is_ending.set()
    kill(runner)

subprocess.Popen, helper.CommandRunner.kill = SlowPopen, kill
helper.main()
"""
"""A helper whose threads learn a check's pid only after the helper has been told to end."""


@pytest.mark.release
async def test_a_check_that_is_just_starting_ends_with_the_daemon(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(client, "module_command", lambda _: [sys.executable, "-c", SLOW_HELPER])
    await test_checks_end_with_the_daemon(tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_lost_helper_is_no_failed_check(checks: Checks, number: int) -> None:
    os.kill(await helper_of(checks), number)
    assert await ask(checks, "true", 1.0) == ""


async def test_a_check_is_over_when_it_exits(checks: Checks, tmp_path: Path) -> None:
    assert await ask(checks, f"sleep 100 & echo $! >{tmp_path}/pid") == ""
    await eventually(lambda: not lives(pid_in(tmp_path / "pid")))


@pytest.mark.release
@pytest.mark.parametrize("script", ["yes", "exec sleep 100 >&- 2>&-"])
async def test_a_check_is_over_at_its_timeout(checks: Checks, script: str) -> None:
    helper = await helper_of(checks)
    assert await ask(checks, script, 0.1) == "sh took longer than 0.1 s"
    assert await helper_of(checks) == helper


@needs()
async def test_a_check_has_no_more_privileges_than_its_service(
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
    monkeypatch.setattr(links, "NEW_LINK_SECONDS", 0.01)
    await eventually(lambda: vitals.links.is_known)
    tunnel = WireguardConfig(name="tunnel", config=Path("/no-such-link.conf"))
    with trio.fail_after(LIMIT_SECONDS):
        assert await vitals.failure(tunnel, TENURE) == "there is no interface no-such-link"


def test_a_node_that_lacks_a_program_or_a_script_is_ineligible() -> None:
    def why(*run: str) -> str:
        return why_unreadable([CommandConfig(name="app", run=run)])

    assert why("/etc/passwd").endswith("cannot be run without chmod +x")
    assert why("/no/app") == "/no/app, which run of app needs, cannot be run"
    assert why("sh", "-e", "/no/app.sh") == "/no/app.sh, which run of app needs, does not exist"
    assert why("sh", __file__) == why("sh", "-c", "/not/yet") == why("env", "/not/yet") == ""


def test_bash_finds_a_script_in_the_path(tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text("true")
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    subprocess.run(["bash", "job.sh"], env=env, cwd="/", check=True)

    def service(*run: str) -> CommandConfig:
        return CommandConfig(name="app", run=run, env=tuple(env.items()), directory="/")

    assert why_unreadable([service("bash", "job.sh")]) == ""
    assert why_unreadable([service("bash", "other.sh")]).endswith("does not exist")
    assert why_unreadable([service("sh", "job.sh")]).endswith("does not exist")
    # The checks of owners and of drift see the same script.
    programs = programs_run_by(service("bash", "job.sh"))
    assert str(tmp_path / "job.sh") in [each.path() for each in programs]


def test_an_interpreter_that_finds_its_script_by_itself_leaves_a_node_eligible(
    tmp_path: Path,
) -> None:
    def why(program: str, *arguments: str) -> str:
        (tmp_path / program).touch(0o755)
        return why_unreadable(
            [CommandConfig(name="app", run=(str(tmp_path / program), *arguments))]
        )

    (tmp_path / "main.js").touch()
    assert why("node", str(tmp_path / "main")) == ""
    assert why("perl", "-E", "sleep") == ""
    assert why("ruby", "-E", "utf-8", __file__) == ""
    assert why("python3", "-u", "/no/app").endswith("does not exist")
    assert why("node", "/no/main.js").endswith("does not exist")


def tunnel_with(tmp_path: Path, hooks: str) -> list[WireguardConfig]:
    (tmp_path / "wg0.conf").write_text(f"[Interface]\nListenPort = 51820\n{hooks}\n")
    return [WireguardConfig(name="hub", config=tmp_path / "wg0.conf")]


def test_a_hook_of_a_tunnel_does_not_decide_eligibility(tmp_path: Path) -> None:
    """Its real failure moves the services instead."""
    hub = tunnel_with(tmp_path, "PostUp = true; absent-iptables -A FORWARD -i %i -j ACCEPT")
    assert why_unreadable(hub) == ""


WATCH = """
import trio
from nefia.base.clock import TrioNodeClock
from nefia.services.links import Links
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


@pytest.mark.release
@needs_hosts
def test_the_name_of_an_interface_may_be_any_bytes() -> None:
    with Host() as host:
        host.run("ip", "link", "add", os.fsdecode(b"x\xff"), "type", "bridge")
        assert host.run(sys.executable, "-c", WATCH) == "there is no interface eth0\n"
