"""Random disturbances, one at a time, of three hubs that take two changes a second."""

import random
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from nefia.base.errors import NefiaError
from tests.disturbed.changes import Changes, tasks_of
from tests.disturbed.disturbances import Cut, Disturbance, Loss, NodeFault, Stall, Target
from tests.disturbed.hubs import NefiaHubs, Observation
from tests.disturbed.probes import longest_pause, silences
from tests.lab import faults
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard
from tests.releases import RELEASES
from tests.waiting import at_leisure

pytestmark = needs_wireguard

GAP_SECONDS = 2.0
STEADY_SECONDS = 0.5
CHECK_SECONDS = 120.0
"""The acknowledged changes are checked this often."""
A_FOLLOWER = (Target.FOLLOWER, Target.OTHER_FOLLOWER)


def small_disturbance(chance: random.Random) -> Disturbance:
    follower = chance.choice(A_FOLLOWER)
    cut_off = chance.choice([Target.LEADER, Target.LEADER, follower, Target.ALL])
    cut = Cut(cut_off, chance.uniform(0.05, 0.595))
    loss = Loss(Target.ALL, chance.uniform(1, 10))
    stall = Stall(chance.choice([follower, Target.FOLLOWERS, Target.ALL]), chance.uniform(0.5, 10))
    return chance.choices([cut, loss, stall], weights=[6, 1, 2])[0]


def harsh_disturbance(chance: random.Random) -> Disturbance:
    target = chance.choice([Target.LEADER, chance.choice([*Target])])
    seconds = chance.uniform(0.4, chance.choice([1.2, 4]))
    return chance.choice(
        [
            small_disturbance(chance),
            Cut(target, seconds),
            Cut(Target.LEADER, seconds),
            Stall(target, seconds),
            NodeFault(target, seconds, faults.kill),
            NodeFault(target, seconds, chance.choice([faults.freeze, faults.freeze_all])),
        ]
    )


def rounds_that_lose_no_change(hubs: NefiaHubs, minutes: float) -> Iterator[None]:
    """Yield until the time is up, while changes are made, of which none may be lost."""
    began = checked_at = time.monotonic()
    with Changes(hubs) as changes:
        while time.monotonic() < began + minutes * 60:
            yield
            if time.monotonic() >= checked_at + CHECK_SECONDS:
                checked_at = time.monotonic()
                await_acknowledged(hubs, changes)
    await_acknowledged(hubs, changes)


def await_acknowledged(hubs: NefiaHubs, changes: Changes) -> None:
    acknowledged = {*changes.acknowledged}
    assert acknowledged

    def are_complete() -> bool:
        with suppress(NefiaError):
            return all(acknowledged <= tasks_of(each) for each in hubs.site.machines)
        return False

    at_leisure(are_complete, "all nodes hold all acknowledged changes", pause=1.0)


def disturb(hubs: NefiaHubs, disturbance: Disturbance) -> None:
    began = time.strftime("%T", time.gmtime())
    effect = disturbance.apply(hubs)
    print(f"{began} {disturbance} (measured {effect}; {hubs.owner} led)", flush=True)
    time.sleep(max(0.0, effect.ended + GAP_SECONDS - time.time()))


def observe(hubs: NefiaHubs) -> Observation:
    """Also print how busy the machine was, which may explain a failure."""
    hubs.settle(STEADY_SECONDS)
    seen = hubs.observe()
    pause = longest_pause(seen.address)
    print(f"    probes paused for {pause:.2f} s, a daemon waited for a CPU {seen.cpu_wait:.0%}")
    return seen


def test_small_disturbances_cost_no_failover_and_no_packet(workdir, sized, pytestconfig):
    chance = random.Random(pytestconfig.option.seed)
    with NefiaHubs(workdir, with_command=False) as hubs:
        term = hubs.owner.status()["term"]
        for _ in rounds_that_lose_no_change(hubs, minutes=sized(0.5, 5, 60)):
            disturb(hubs, small_disturbance(chance))
            seen = observe(hubs)
            assert not seen.has_two_owners
            assert seen.failovers == 0
            assert hubs.owner.status()["term"] == term, "there was an election"
            assert silences(seen.address) == [], "the virtual IP was silent"
            assert silences(seen.tunnel) == [], "the tunnel was silent"


@pytest.mark.parametrize("old_nodes", [0, 1, 2])
def test_harsh_disturbances_cause_no_two_owners(workdir, sized, pytestconfig, old_nodes):
    """Failovers are expected, but the cluster must recover, and lose no change."""
    chance = random.Random(pytestconfig.option.seed)
    minutes = sized(0.5, 3, 15) if old_nodes == 1 else sized(0.5, 0.5, 3)
    with NefiaHubs(workdir, [RELEASES[-1]] * old_nodes) as hubs:
        hubs.site.add_client(HUB_IN_TUNNEL, on=hubs.client)
        for _ in rounds_that_lose_no_change(hubs, minutes):
            disturb(hubs, harsh_disturbance(chance))
            hubs.wait_ready()
            assert not observe(hubs).has_two_owners
