"""Each alert is true, each outage is told, and there are few messages. See `histories`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
import trio

from nefia.api.remarks.answers import DevicesSilent
from nefia.node.conditions import member_faults, recorder
from tests import ROOT
from tests.alerts.histories import faults, judge, violations_of
from tests.alerts.histories.world import SERVICE, World, open_world
from tests.node.conditions import reporting
from tests.releases.installed import install

pytestmark = pytest.mark.timeout(900)

SEEDS = range(1, 13)
FIND_VIOLATIONS = """
import sys
from nefia.api import services
from nefia.api.remarks import gateways
gateways.GatewayWithoutNat = services.GatewayWithoutNat  # The histories import it from there.
from tests.alerts.histories import faults, violations_of, violations_of_fault
found = violations_of_fault(faults.loose_network_cable)
for seed in range(1, 7):
    found += violations_of(seed)
for each in found:
    print(each.rule, file=sys.stderr)
"""


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.release
def test_a_random_history(seed: int) -> None:
    assert violations_of(seed) == []


@pytest.mark.release
def test_the_same_histories_find_the_false_messages_of_0_6_0(tmp_path: Path) -> None:
    archive = subprocess.check_output(["git", "archive", "fbd323d", "nefia", "tests"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    shutil.copytree(ROOT / "tests/alerts/histories", tmp_path / "tests/alerts/histories")
    [its_libraries] = install("fbd323d").parent.glob("lib/*/site-packages")
    run = subprocess.run(
        [sys.executable, "-c", FIND_VIOLATIONS],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": f"{tmp_path}:{its_libraries}"},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stderr
    assert {*run.stderr.splitlines()} >= {
        "down, while it is in maintenance",
        "all clear, during an outage",
        "served, while no device gets through",
        "a heartbeat, during an outage",
        "too many messages for one cable",
        "a past outage is not told",
        "a title without its point",
    }


def titles(world: World) -> list[str]:
    """Return the titles that have arrived, once the judge has found the messages true."""
    print(*world.record.story, sep="\n")
    assert [*judge.false_claims(world.record)] == []
    return world.phone.titles()


@pytest.mark.simulated
@pytest.mark.release
async def test_three_partitions_of_a_standby_are_five_messages() -> None:
    async with open_world() as world:
        await faults.loose_network_cable(world, Random(1))
        await trio.sleep(300)
    assert titles(world) == [
        "n2 is down",
        "n2 has no leader, clients may not be served",
        "all clear",
        "n2 is down",
        "all clear",
    ]


@pytest.mark.simulated
@pytest.mark.release
async def test_a_server_that_was_cut_off_still_tells_of_a_lost_quorum() -> None:
    async with open_world() as world:
        async with world.without("n2", has_power=True):
            await trio.sleep(90)
        await trio.sleep(40)
        async with world.without("n1", "n3"):
            await trio.sleep(320)
    assert titles(world)[2:] == ["all clear", "n2 has no leader, clients may not be served"]


@pytest.mark.simulated
@pytest.mark.release
async def test_devices_that_follow_a_move_late_are_told_twice() -> None:
    async with open_world() as world:
        world.devices_stuck_on = "n1"
        async with world.without("n1"):
            await trio.sleep(40)
            await world.command("transfer_leader")  # The next leader owes the good news.
            await trio.sleep(30)
            world.devices_stuck_on = None
            await trio.sleep(30)
    assert titles(world) == ["n1 is down", "clients are served again"]
    assert "so far, 0 of 3 devices answered" in world.phone.messages()[0].body


@pytest.mark.simulated
@pytest.mark.release
async def test_a_machine_in_maintenance_is_told_only_if_it_stays_off(monkeypatch) -> None:
    monkeypatch.setattr(member_faults, "MAINTENANCE_SECONDS", 200.0)
    async with open_world() as world:
        await world.command("drain", id="n3")
        world.in_maintenance.add("n3")
        async with world.without("n3"):
            await trio.sleep(195)
            assert titles(world) == []
            await trio.sleep(20)
    assert titles(world) == ["n3 is silent in maintenance"]
    assert "replace" not in world.phone.messages()[0].body


@pytest.mark.simulated
@pytest.mark.release
async def test_a_fault_that_was_over_for_now_is_told_when_it_returns(monkeypatch) -> None:
    monkeypatch.setattr(recorder.ConditionRecorder, "_may_end", lambda *_: False)
    async with open_world() as world:
        async with world.without("n3"):
            await trio.sleep(30)
        world.full_disks.add("n2")
        await trio.sleep(20)
        listed = (await world.nodes.ask("n1", "conditions"))["conditions"]
        assert [(it["node_id"], it["is_gone"]) for it in listed] == [("n3", True), ("n2", False)]
        for _ in range(2):
            async with world.without("n3"):
                await trio.sleep(40)
            await trio.sleep(10)
    assert titles(world)[2:] == ["n3 is down"]


@pytest.mark.simulated
@pytest.mark.release
async def test_a_flapping_server_does_not_give_its_own_all_clear() -> None:
    async with open_world() as world:
        for seconds in (30, 90):
            async with world.without("n2", has_power=True):
                await trio.sleep(seconds)
            await trio.sleep(40)
    assert titles(world)[-1] == "n2 has a working leader again"
    assert "do not rely on it" in world.phone.messages()[-1].body


@pytest.mark.simulated
@pytest.mark.release
async def test_stopping_a_tunnel_does_not_bring_its_devices_back() -> None:
    async with open_world() as world:
        held = reporting(world.nodes.up["n1"], DevicesSilent(SERVICE, "n1", 3, after_move=False))
        await trio.sleep(15)
        await world.command("service_stop", name=SERVICE)
        held.clear()
        await trio.sleep(40)
    assert titles(world) == ["vpn: no device is heard any more"]
