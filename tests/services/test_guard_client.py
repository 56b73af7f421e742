"""The daemon's client of real guards: finding, starting, losing and replacing them."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.base.errors import GuardLost, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.schema.services import CommandConfig, HookConfig, WireguardConfig
from nefia.guard.ipc import SOCKET_NAME, VERSION, GuardHello, encode
from nefia.linux.syscalls import boottime
from nefia.services.guard_client import client as guard_client
from nefia.services.guard_client.client import (
    RETRY_SECONDS,
    UNIT_ONLY,
    GuardClient,
    open_guard,
)
from nefia.services.guarded import external_service
from nefia.services.guarded.external_service import MAX_READS
from nefia.services.interface import Guard, Service
from tests import ROOT, fork_server
from tests.guard.guard_driver import GuardProcess, hook, shell
from tests.guard.guard_driver import guard as guard_process
from tests.processes import lives, pid_in
from tests.services.real_guard import (
    CLOCK,
    LEASE_SECONDS,
    STOP_BUDGET,
    TENURE,
    begin,
    guard_of,
    lost,
    over,
)
from tests.waiting import LIMIT_SECONDS, eventually, until

pytestmark = pytest.mark.realtime


async def start_with_short_lease(guard: GuardClient, config: ServiceConfig, lease: float) -> float:
    """Renew the lease until the service runs, since a busy disk can delay that. Return its end."""

    async def renew() -> None:
        while True:
            guard.renew(boottime() + lease)
            await trio.sleep(lease / 10)

    await begin(guard, lease=lease)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(renew)
        await guard.service(config).start(TENURE)
        nursery.cancel_scope.cancel()
    lease_end = boottime() + lease
    guard.renew(lease_end)
    return lease_end


async def why_none(guard: GuardClient, text: str) -> GuardLost:
    """Wait until the reason why no tenure can begin contains `text`, and return it."""
    while True:
        with pytest.raises(GuardLost) as caught:
            await guard.begin(1, boottime() + LEASE_SECONDS, STOP_BUDGET)
        if text in caught.value.message:
            return caught.value
        await trio.sleep(0.01)


def sleeper(path: Path, *, before: str = "") -> CommandConfig:
    run = ("sh", "-c", f"{before}echo $$ > {path}; exec sleep 1000")
    return CommandConfig(name="app", run=run)


def environment_of(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")


async def test_a_tenure_from_its_beginning_to_its_end(tmp_path: Path) -> None:
    services: list[ServiceConfig] = [
        sleeper(tmp_path / "pid"),
        hook("true", f"touch {tmp_path}/demoted"),
    ]
    async with open_guard(services, tmp_path, CLOCK) as guard:
        acknowledged: list[float] = []
        guard.on_lease = acknowledged.append
        await begin(guard)
        app, one_shot = (guard.service(config) for config in services)
        await app.start(TENURE)
        await one_shot.start(TENURE)
        pid = pid_in(tmp_path / "pid")
        later = boottime() + 2 * LEASE_SECONDS
        guard.renew(later - 1)
        guard.renew(later)
        await eventually(lambda: guard.lease_end == later)
        assert acknowledged[-1] == later
        await app.stop("planned")
        assert not lives(pid)
        assert not (tmp_path / "demoted").exists()
        guard.end("planned")
        await over(guard)
        assert (tmp_path / "demoted").exists()


async def test_one_term_is_one_tenure(tmp_path: Path) -> None:
    async with open_guard([], tmp_path, CLOCK) as guard:
        await begin(guard, 1)
        guard.end("planned")
        with pytest.raises(GuardLost, match="refuses term 1: term 1 has begun since"):
            await begin(guard, 1)
        with pytest.raises(GuardLost, match="its lease ends -"):
            await begin(guard, 2, lease=-0.1)
        await begin(guard, 2)


async def test_the_lease_ends_the_tenure_without_the_daemon(tmp_path: Path) -> None:
    config = sleeper(tmp_path / "pid")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        lease_end = await start_with_short_lease(guard, config, 0.5)
        await over(guard)
        assert boottime() >= lease_end
        assert not lives(pid_in(tmp_path / "pid"))


async def test_a_failure_says_why(tmp_path: Path) -> None:
    configs: list[ServiceConfig] = [
        shell("echo nothing works >&2; exit 7"),
        HookConfig(name="h", on_promote=("false",)),
    ]
    async with open_guard(configs, tmp_path, CLOCK) as guard:
        await begin(guard)
        app, one_shot = (guard.service(config) for config in configs)
        await app.start(TENURE)  # It runs for a moment.
        with trio.fail_after(LIMIT_SECONDS):
            error = await app.failed()
        assert error.message == "it has ended by itself: exit code 7: nothing works"
        with pytest.raises(ServiceFailed, match="h did not start: false: exit code 1"):
            await one_shot.start(TENURE)


async def test_a_tunnel_is_started_from_a_file_that_can_be_read(tmp_path: Path) -> None:
    tunnel = WireguardConfig(name="tunnel", config=tmp_path / "nefia-none.conf")
    app = sleeper(tmp_path / "pid")
    async with open_guard([tunnel, app], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(tunnel)
        with pytest.raises(ServiceFailed, match=r"tunnel did not start: /.*: .*No such file"):
            await service.start(TENURE)
        os.mkfifo(tunnel.config)  # Opening it blocks, as on a disk that hangs.
        for _ in range(MAX_READS + 1):
            with trio.move_on_after(0.05) as hangs:
                await service.start(TENURE)
            assert hangs.cancelled_caught
        await guard.service(app).start(TENURE)
        pid = pid_in(tmp_path / "pid")
        guard.end("planned")
        await over(guard)
        assert not lives(pid)


async def test_a_service_that_another_program_removes_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone: list[str] = []
    monkeypatch.setattr(external_service, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(
        external_service.ExternalService, "_polled_failure", lambda _: "".join(gone)
    )
    config = sleeper(tmp_path / "pid")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        app = guard.service(config)
        await app.start(TENURE)
        with trio.move_on_after(0.1):
            raise AssertionError(await app.failed())
        gone.append("something else has deleted it")
        with trio.fail_after(LIMIT_SECONDS):
            assert "something else has deleted" in (await app.failed()).message


async def test_other_settings_or_another_script_need_a_restart(tmp_path: Path) -> None:
    script, check = tmp_path / "app.sh", tmp_path / "check.sh"
    script.write_text("exec sleep 100")
    config = CommandConfig(name="app", run=("sh", str(script)), check=("sh", str(check)))
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        app = guard.service(config)
        await app.start(TENURE)
        assert app.adopt(evolve(config))
        assert not app.adopt(evolve(config, stop_timeout=7.0))
        check.write_text("true")
        assert await app.refresh()
        script.write_text("exec sleep 200")
        assert not await app.refresh()
        await app.stop("planned")
        assert guard.started == {}
        await app.start(TENURE)
        assert await app.refresh()


async def test_a_changed_service_starts_once_its_earlier_run_is_gone(tmp_path: Path) -> None:
    """The supervisor gives up on a stop at `stop_timeout`, while `on_demote` may still run."""
    said = tmp_path / "said"
    old = HookConfig(name="app", on_demote=("sh", "-c", f"sleep 0.2; echo demoted >> {said}"))
    new = HookConfig(name="app", on_promote=("sh", "-c", f"echo promoted >> {said}"))
    async with open_guard([old], tmp_path, CLOCK) as guard:
        await begin(guard)
        first = guard.service(old)
        await first.start(TENURE)
        first.fence()
        await guard.service(new).start(TENURE)
        assert said.read_text().split() == ["demoted", "promoted"]
        assert guard.started == {"app": new}


async def test_a_guard_that_is_killed_is_followed_by_one_that_has_cleaned_up(
    tmp_path: Path,
) -> None:
    config = sleeper(
        tmp_path / "pid", before=f"setsid sh -c 'echo $$ > {tmp_path}/orphan; exec sleep 1000' & "
    )
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(config).start(TENURE)
        orphan = pid_in(tmp_path / "orphan")
        os.kill(guard_of(tmp_path), signal.SIGKILL)
        assert "the guard has ended" in (await lost(guard)).message
        with pytest.raises(GuardLost):
            await guard.begin(2, boottime() + LEASE_SECONDS, STOP_BUDGET)
        with pytest.raises(ServiceFailed, match="there is no guard"):
            await guard.service(config).start(TENURE)
        await over(guard)
        assert not lives(orphan)
        await begin(guard, 1)


async def test_a_start_fails_while_the_guard_is_being_reaped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard's connection has closed by then, but it does not count as lost yet."""
    tried = trio.Event()

    async def see_out(guard: GuardClient, process: trio.Process) -> None:
        await process.wait()
        with pytest.raises(ServiceFailed, match="there is no guard"):
            await guard.service(shell("true")).start(TENURE)
        tried.set()
        await trio.sleep_forever()

    monkeypatch.setattr(GuardClient, "_await_exit", see_out)
    async with open_guard([], tmp_path, CLOCK) as guard:
        await begin(guard)
        os.kill(guard_of(tmp_path), signal.SIGKILL)
        await eventually(tried.is_set)


async def test_leftovers_of_a_killed_guard_end_although_no_other_comes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = shell(f"setsid sh -c 'echo $$ > {tmp_path}/orphan; exec sleep 100' & wait")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(config).start(TENURE)
        orphan = pid_in(tmp_path / "orphan")
        monkeypatch.setenv(UNIT_ONLY, "unit")
        os.kill(guard_of(tmp_path), signal.SIGKILL)
        await eventually(lambda: not lives(orphan))


async def test_a_frozen_guard_costs_no_memory_and_gets_the_newest_lease(
    tmp_path: Path,
) -> None:
    async with open_guard([], tmp_path, CLOCK) as guard:
        await begin(guard)
        pid = guard_of(tmp_path)
        os.kill(pid, signal.SIGSTOP)
        try:
            end = guard.lease_end
            for number in range(10_000):
                guard.renew(end + number / 1000)
            await trio.sleep(0.05)
            assert guard.lease_end == end
        finally:
            os.kill(pid, signal.SIGCONT)
        await eventually(lambda: guard.lease_end == end + 9.999)


async def test_a_guard_frozen_beyond_the_end_is_killed(tmp_path: Path) -> None:
    """A frozen guard can end nothing, but killing it ends its services."""
    config = sleeper(tmp_path / "pid")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await start_with_short_lease(guard, config, 1.0)
        pid, stopped = pid_in(tmp_path / "pid"), guard_of(tmp_path)
        os.kill(stopped, signal.SIGSTOP)
        await lost(guard)
        await eventually(lambda: not lives(pid))
        await over(guard)
        assert guard_of(tmp_path) != stopped


@pytest.mark.parametrize("leaving", [False, True])
async def test_a_guard_frozen_before_it_has_fenced_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leaving: bool
) -> None:
    monkeypatch.setattr(guard_client, "IDLE_TIMEOUT_SECONDS", 2 * LIMIT_SECONDS)
    config = shell(
        f"trap 'kill -STOP $PPID' TERM; echo $$ > {tmp_path}/pid; while :; do sleep 9 & wait; done"
    )
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(config).start(TENURE)
        pid = pid_in(tmp_path / "pid")
        if leaving:
            os.kill(guard_of(tmp_path), signal.SIGTERM)
        else:
            guard.end("the lease is over")
        await eventually(lambda: not lives(pid))


async def test_after_a_guard_dies_only_its_running_services_are_fenced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An address of an earlier configuration may be the machine's own by now."""
    fenced: list[ServiceConfig] = []
    monkeypatch.setattr(guard_client, "fence_without_guard", lambda *args: fenced.extend(args[-1]))
    earlier, later = hook("true", "true"), sleeper(tmp_path / "pid")
    async with open_guard([earlier, later], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(earlier).start(TENURE)
        guard.end("planned")
        await begin(guard, 2)
        await guard.service(later).start(TENURE)
        os.kill(guard_of(tmp_path), signal.SIGKILL)
        await eventually(lambda: bool(fenced))
        assert fenced == [later]


async def test_an_idle_guard_that_is_frozen_is_killed(tmp_path: Path) -> None:
    async with open_guard([], tmp_path, CLOCK) as guard:
        await over(guard)
        stopped = guard_of(tmp_path)
        os.kill(stopped, signal.SIGSTOP)
        await lost(guard)
        await over(guard)
        assert guard_of(tmp_path) != stopped


async def test_a_guard_that_ends_its_services_is_left_to_it(tmp_path: Path) -> None:
    config = hook("true", f"sleep 1; touch {tmp_path}/demoted")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await start_with_short_lease(guard, config, 0.5)
        pid = guard_of(tmp_path)
        guard.end("planned")
        await over(guard)
        assert (tmp_path / "demoted").exists()
        assert guard_of(tmp_path) == pid


async def test_ending_a_tenure_that_the_guard_has_ended_does_not_kill_it(tmp_path: Path) -> None:
    async with open_guard([], tmp_path, CLOCK) as guard:
        await begin(guard, lease=0.2)
        pid = guard_of(tmp_path)
        await over(guard)
        guard.end("the lease is over here too")
        await trio.sleep(STOP_BUDGET)
        assert guard_of(tmp_path) == pid
        await begin(guard, 2)


async def test_a_guard_knows_its_node_before_any_tenure(tmp_path: Path) -> None:
    async with open_guard([], tmp_path, CLOCK, {"NEFIA_NODE_ID": "node-1"}) as guard:
        await guard.over()
        assert b"NEFIA_NODE_ID=node-1" in environment_of(guard_of(tmp_path))


@pytest.mark.executes  # It finds the guard by its command line.
async def test_a_guard_that_listens_is_used(tmp_path: Path) -> None:
    with guard_process(tmp_path, listens=True) as process:
        process.connection.close()
        async with open_guard([], tmp_path, CLOCK) as guard:
            await begin(guard)
            assert guard_of(tmp_path) == process.process.pid
            process.process.terminate()
            assert "the guard ends" in (await lost(guard)).message


async def test_under_systemd_no_guard_is_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(UNIT_ONLY, "unit")
    with capture_logs() as logs:
        async with open_guard([], tmp_path, CLOCK) as guard:
            error = await why_none(guard, "no guard listens")
            assert "systemctl" in error.hint
            await trio.sleep(2.5 * RETRY_SECONDS)
    assert [(log["event"], log["hint"]) for log in logs] == [("guard_lost", error.hint)], "once"


async def test_a_guard_of_another_version_is_not_used(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(tmp_path / SOCKET_NAME))
        listener.listen()
        async with open_guard([], tmp_path, CLOCK) as guard:
            await trio.lowlevel.wait_readable(listener)
            connection, _ = listener.accept()
            with connection:
                connection.send(encode(GuardHello(VERSION + 1, 1, "")))
                await why_none(guard, "speaks version")
                assert "speaks version" in guard.why_missing
                assert "systemctl restart nefia-guard" in guard.why_missing


async def test_a_guard_of_another_version_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = "from nefia.guard import __main__, loop; import sys; loop.VERSION -= 1; "
    older += "sys.exit(__main__.main(sys.argv[1:]))"
    monkeypatch.setattr("tests.guard.guard_driver.PROGRAM", ("-c", older))
    process = GuardProcess(tmp_path, listens=True)
    try:
        await eventually((tmp_path / SOCKET_NAME).exists)
        async with open_guard([], tmp_path, CLOCK) as guard:
            await begin(guard)
            assert process.wait() == 0
    finally:
        process.process.kill()
        process.process.wait()


@contextmanager
def stub_daemon(state_dir: Path, script: str, *, lease: float) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "tests.services.stub_daemon"]
    with (state_dir / "log").open("wb") as log:
        daemon = fork_server.Process(
            [*command, str(state_dir), str(lease), script], cwd=ROOT, stdout=log, stderr=log
        )
    try:
        yield daemon
    finally:
        daemon.kill()
        daemon.wait()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_daemon_that_is_killed_or_stopped_takes_its_services_along(
    tmp_path: Path, number: signal.Signals
) -> None:
    script = f"trap '' TERM; echo $$ > {tmp_path}/pid; while :; do sleep 0.01; done"
    with stub_daemon(tmp_path, script, lease=0.5) as daemon:
        pid = pid_in(tmp_path / "pid")
        guard = guard_of(tmp_path)
        daemon.send_signal(number)
        until(lambda: not lives(pid), "the end of the service")
        if number == signal.SIGKILL:
            until(lambda: not lives(guard), "the end of the guard")


def test_the_types_are_those_of_the_interface(tmp_path: Path) -> None:
    client = GuardClient([], tmp_path, CLOCK, {})
    as_guard: Guard = client
    as_service: Service = client.service(shell("true"))
    assert (as_guard, as_service.config.name) == (client, "app")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run something as another")
@pytest.mark.parametrize(
    ("account", "said"),
    [
        ({}, "0 0 0 root"),
        ({"user": "nobody"}, "65534 65534 65534 nobody"),
        ({"user": "nobody", "group": "daemon"}, "65534 1 1 nobody"),
    ],
)
async def test_a_program_gets_its_user_and_nothing_of_the_daemons(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, account: dict[str, Any], said: str
) -> None:
    """It gets the uid, gid, groups and name, but only a few variables and those of NEFIA_."""
    monkeypatch.setenv("TOKEN", "the daemon's")
    script = "echo $(id -u) $(id -g) $(id -G) $USER $TOKEN $NEFIA_TERM > /dev/stderr; exit 1"
    config = HookConfig(name="h", on_promote=("sh", "-c", script), **account)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed) as failure:
            await guard.service(config).start(TENURE)
    assert failure.value.message.endswith(f"exit code 1: {said} 1")


async def test_a_user_that_is_gone_by_now_is_no_root(tmp_path: Path) -> None:
    config = HookConfig(name="h", on_promote=("true",), user="nobody-at-all")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed, match="there is no such account"):
            await guard.service(config).start(TENURE)


async def test_a_guard_that_cleans_up_is_not_available(tmp_path: Path) -> None:
    """Otherwise a node whose cleanup never ends would be given the leadership, and keep it."""
    waits = ("sh", "-c", f"until test -e {tmp_path}/go; do sleep 0.02; done")
    config = HookConfig(name="hook", on_promote=("true",), on_demote=waits)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(config).start(TENURE)
        with trio.fail_after(LIMIT_SECONDS):
            await guard.available()
            guard.end("the lease is over")
            await guard.unavailable()
            with trio.move_on_after(0.1):
                await guard.available()
                pytest.fail("it still cleans up")
            (tmp_path / "go").touch()
            await guard.available()
