"""No value of `env` gets from a real command's output into the daemon's errors and results."""

import json
import os
import pwd
from pathlib import Path

import pytest
import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import ServiceFailed
from nefia.base.program_output import MAX_OUTPUT_BYTES
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.services.checks.health import Health
from nefia.services.guard_client.client import open_guard
from nefia.services.reactor.actions import ActionFailed
from tests.services.promotions import switch, until_power_loss
from tests.services.reactor.commands import run, shell
from tests.services.reactor.driving import EVENT, asked, connected, reactor_config, rule, started
from tests.services.real_guard import CLOCK, TENURE, begin, over
from tests.waiting import eventually, eventually_on_stderr

pytestmark = pytest.mark.slow

TOKEN = "Zq7Xw9Kp2Vb5Nj8Rt4Ym6Hg3"
ENV = (("TOKEN", TOKEN),)
FAILS = ("sh", "-c", 'echo "denied: $TOKEN"; exit 3')
CUT = ("sh", "-c", f"printf '%s %0{MAX_OUTPUT_BYTES - 7}d' $TOKEN 0; exit 3")
"""Only the last six characters of the token are kept."""

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="runs a command as another user")


@pytest.mark.release
@pytest.mark.parametrize(
    ("argv", "shown"), [(FAILS, "3: denied: ${TOKEN}"), (CUT, "3: ${TOKEN} ...")]
)
async def test_a_hook_that_fails(tmp_path: Path, argv: tuple[str, ...], shown: str) -> None:
    config = HookConfig(name="app", on_promote=argv, env=ENV)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed) as caught:
            await guard.service(config).start(TENURE)
    assert caught.value.message.endswith(shown)


@pytest.mark.release
async def test_the_guards_log(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    config = HookConfig(name="app", on_promote=FAILS, env=ENV)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed):
            await guard.service(config).start(TENURE)
        await eventually_on_stderr("service_ended")
    logged = capfd.readouterr().err
    assert logged.count("denied: ${TOKEN}") == 2
    assert TOKEN not in logged


@pytest.mark.release
async def test_a_command_that_ends_after_its_env_has_changed(tmp_path: Path) -> None:
    script = f"until [ -e {tmp_path}/end ]; do sleep 0.01; done; {FAILS[2]}"
    config = CommandConfig(name="app", run=("sh", "-c", script), env=ENV)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await (service := guard.service(config)).start(TENURE)
        guard.configure([evolve(config, env=())])
        (tmp_path / "end").touch()
        assert (await service.failed()).message.endswith("exit code 3: denied: ${TOKEN}")


@pytest.mark.release
async def test_the_demotion_of_a_hook_that_is_no_longer_configured(tmp_path: Path) -> None:
    config = switch(tmp_path, off=f"{FAILS[2]}; ", env=ENV)
    async with until_power_loss(tmp_path, config) as guard:
        await guard.service(config).start(TENURE)
    async with open_guard([], tmp_path, CLOCK) as guard:
        await over(guard)
        [warning] = guard.promotions.remarks()
    assert TOKEN[:8] not in str(warning)
    assert "denied: ${TOKEN}" in str(warning)


async def test_checks(nursery: trio.Nursery) -> None:
    health = Health("node-1", TrioNodeClock())
    nursery.start_soon(health.run)
    config = HookConfig(name="app", check=FAILS, can_run=CUT, env=ENV)
    assert await health.check(config, TENURE) == "sh: exit code 3: denied: ${TOKEN}"
    assert await health.can_run(config) == "app could not run: sh: exit code 3: ${TOKEN} ..."


@pytest.mark.release
@needs_root
async def test_an_exec_runs_as_its_user_and_can_open_its_pipes() -> None:
    nobody = pwd.getpwnam("nobody")
    script = "echo $(id -u) $(id -G) $USER > /dev/stderr; cat /dev/stdin"
    ids, event = (await run(evolve(shell(script), user="nobody"))).splitlines()
    assert (ids, json.loads(event)) == (f"{nobody.pw_uid} {nobody.pw_gid} nobody", EVENT)
    said = await run(evolve(shell("id -Gn"), user="nobody", group="daemon"))
    assert said == "daemon\n"


async def test_an_exec_whose_user_is_gone_does_not_run(tmp_path: Path) -> None:
    with pytest.raises(ActionFailed, match="no such account"):
        await run(evolve(shell(f"touch {tmp_path}/ran"), user="nefia-no-such-user"))
    assert not (tmp_path / "ran").exists()


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("code", [0, 3])
async def test_what_the_reactor_replicates(code: int) -> None:
    action = evolve(shell(f'echo "denied: $TOKEN"; exit {code}'), max_attempts=1)
    async with started(reactor_config(rule(action))) as running:
        await running.reload(env=ENV)
        async with connected(running.url) as beacon:
            await asked(beacon, EVENT)
        await eventually(lambda: "denied" in repr(running.node.tasks("_reactor")))
    assert "denied: ${TOKEN}" in repr(running.node.tasks("_reactor"))
    assert TOKEN not in repr(running.node.commands)
