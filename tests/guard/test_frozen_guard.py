"""The kernel kills a guard that is frozen during a tenure, and only then."""

import math
import os
import signal
import time
from pathlib import Path

import pytest
import trio

from nefia.base.errors import EXIT_FAILED
from nefia.config.schema.services import HookConfig
from nefia.guard.effects import FenceResources, SetKillTimer
from nefia.guard.ipc import Fenced, Over
from nefia.guard.lifecycle import ServiceSpec
from nefia.guard.plan import Plan
from nefia.guard.state_machine import TenureMachine
from nefia.linux.syscalls import boottime
from nefia.services.guard_client.client import open_guard
from tests.guard.guard_driver import GuardProcess, guard, hook, shell
from tests.guard.hidden_processes import NO_WATCHDOG, without
from tests.processes import lives, pid_in
from tests.services.real_guard import CLOCK, TENURE, begin, guard_of, lost, over
from tests.services.remarks import warning_of
from tests.waiting import until

pytestmark = pytest.mark.realtime

STUBBORN = "trap '' TERM; echo $$ > {}/pid; exec sleep 100"


def test_when_the_timer_is_set() -> None:
    machine = TenureMachine(0.0, lambda: b"secret")

    def timers() -> list[float]:
        return [each.when for each in machine.take() if isinstance(each, SetKillTimer)]

    machine.connect(0.0)
    machine.begin(0.0, 1, term=1, lease_end=10.0, stop_budget=4.0)
    machine.start(0.0, 2, ServiceSpec("app", Plan(), {}, 60, 60, 60))
    assert timers() == [12.0]
    machine.renew(1.0, 11.0)
    assert timers() == [13.0]
    machine.tick(11.0)
    assert timers() == [14.0], "a guard that has noticed the end gets the time to use force"
    machine.tick(13.0)
    effects = [each for each in machine.take() if isinstance(each, FenceResources | SetKillTimer)]
    assert isinstance(effects[0], FenceResources)
    assert effects[1:] == [SetKillTimer(math.inf)]


@pytest.mark.parametrize("has_timer", [True, False])
def test_a_frozen_guard_dies_and_its_services_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_timer: bool
) -> None:
    no_timer = "launch.verify_timers = int; loop.KillTimer.set = lambda *_: None"
    without(monkeypatch, NO_WATCHDOG if has_timer else f"{NO_WATCHDOG}; {no_timer}")
    with guard(tmp_path) as process:
        lease_end = boottime() + 1.0
        assert process.begin(lease=1.0, budget=0.2) == ""
        assert process.start(shell(STUBBORN.format(tmp_path))) == ""
        pid = pid_in(tmp_path / "pid")
        process.process.send_signal(signal.SIGSTOP)
        if has_timer:
            assert process.wait() == -signal.SIGKILL
            assert boottime() >= lease_end + 0.1
            until(lambda: not lives(pid), "the end of the service")
        else:
            time.sleep(1.5)
            assert lives(pid)
            process.kill()


def test_a_guard_that_has_used_force_outlives_its_timer(tmp_path: Path) -> None:
    with guard(tmp_path) as process:
        assert process.begin(lease=0.5, budget=1.0) == ""
        assert process.start(shell(STUBBORN.format(tmp_path))) == ""
        assert process.start(hook("true", f"sleep 0.6; touch {tmp_path}/demoted")) == ""
        process.receive(Fenced)
        process.receive(Over)
        assert (tmp_path / "demoted").exists()


async def test_the_next_guard_runs_the_on_demote_of_a_killed_one(tmp_path: Path) -> None:
    """A pause of the whole machine kills the guard too, and must not cost the clean-up."""
    said = f'echo "$NEFIA_ROLE $NEFIA_TERM $OWN" >> {tmp_path}/demoted'
    running, stopped = (
        HookConfig(name=name, on_demote=("sh", "-c", said), env=(("OWN", name),))
        for name in ("running", "stopped")
    )
    async with open_guard([running, stopped], tmp_path, CLOCK) as client:
        await begin(client)
        await client.service(running).start(TENURE)
        service = client.service(stopped)
        await service.start(TENURE)
        await service.stop("planned")
        for _ in range(2):
            os.kill(guard_of(tmp_path), signal.SIGKILL)
            await lost(client)
            await over(client)
            said = await trio.Path(tmp_path / "demoted").read_text()
            assert said == "follower 1 stopped\nfollower 1 running\n"


@pytest.mark.parametrize(
    ("on_demote", "said"), [("exit 3", "exit code 3"), ("exec sleep 100", "more than 0.5 s")]
)
async def test_an_on_demote_that_fails_after_a_crash_is_a_warning(
    tmp_path: Path, on_demote: str, said: str
) -> None:
    config = HookConfig(name="dhcp", on_demote=("sh", "-c", on_demote), stop_timeout=0.5)
    async with open_guard([config], tmp_path, CLOCK) as client:
        await begin(client)
        await client.service(config).start(TENURE)
        os.kill(guard_of(tmp_path), signal.SIGKILL)
        await lost(client)
        await over(client)
        assert "dhcp may still be on here" in warning_of(client.promotions)
        assert said in warning_of(client.promotions)
        await begin(client, 2)
        await client.service(config).start(TENURE)
        assert "may still be on" not in warning_of(client.promotions)


@pytest.mark.parametrize(
    ("broken", "said"),
    [
        ("syscalls._nanoseconds = lambda when: 0", "the timer for the end of the lease"),
        ("syscalls.KillTimer.set = lambda *_: None", "the timer that kills a frozen guard"),
    ],
)
def test_a_guard_whose_timers_do_not_fire_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str, said: str
) -> None:
    without(monkeypatch, f"syscalls.TEST_TIMEOUT_SECONDS = 0.2; {broken}")
    process = GuardProcess(tmp_path)
    with process.connection:
        assert process.wait() == EXIT_FAILED
    until(lambda: said in process.log.read_text(), "the reason in its log")
