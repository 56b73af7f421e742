"""Random pushes to services that depend on each other, each beside a fault of one node.

* The exit code 0 means that each service of the trial serves.
* A fault of the leader may undo a sound version, but the way back then fails over.
* No fault of a standby undoes a sound version.
* No way back revives a variable's old value.
* Every trial that can run ends.

`test_trials_random.py` has crashes and cuts at any moment, with fewer kinds of pushes.
"""

import os
from contextlib import asynccontextmanager
from itertools import permutations
from random import Random

import pytest
import trio

from nefia.base.errors import EXIT_REVERTED
from nefia.provisioning.push.receiver import Receiver
from tests.daemon.deploying import BAD, deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tls.cluster import soon

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
    pytest.mark.timeout(900),
]
SEEDS = range(6)
PUSHES = 7
NAMES = ("dns", "web", "mail")
SHARING = {"accept_local_data": ["/var/tmp"], "env": {"TOKEN": "1"}}
"""`web` restarts with `dns`. `mail` needs neither."""
SETTLE_SECONDS = 600
SLOW_SECONDS = 25
FAULTS_OF_STANDBY = ("cannot start it", "installs slowly", "is killed", "is cut off")


class Operator:
    """Pushes, and knows what should serve afterwards."""

    def __init__(self, site, random, monkeypatch):
        self.site = site
        self.random = random
        self.scripts = dict.fromkeys(NAMES, "good 1")
        self.tokens = dict.fromkeys(NAMES, "1")
        self.slow = set()
        catch_up = Receiver._catch_up

        async def slowly(receiver, statement):
            await trio.sleep(SLOW_SECONDS if receiver._node().node_id in self.slow else 0)
            return await catch_up(receiver, statement)

        monkeypatch.setattr(Receiver, "_catch_up", slowly)

    async def settle(self):
        """Wait until each server could take over."""
        site = self.site
        with trio.fail_after(SETTLE_SECONDS):
            while True:
                leader = await site.leader()
                members = (await leader.ask("members"))["members"]
                is_fit = all(each["fitness"] in ("fit", "witness") for each in members)
                versions = {it.node.status().config_version.node for it in site.servers}
                pairs = permutations(site.members, 2)
                is_connected = all(one.node.certificate_of(other.id) for one, other in pairs)
                is_ready = is_fit and is_connected and len(versions) == 1
                if is_ready and site.serving() == self.scripts:
                    return leader
                await trio.sleep(5)

    @asynccontextmanager
    async def fault(self, what, member, name):
        """A node is killed or cut off once the version is in force, and stays so to the end."""
        site = self.site
        version = member.node.machine.trials.newest_version + 1
        leader = await site.leader()

        async def interrupt():
            await soon(lambda: leader.node.machine.trials.newest_version >= version)
            await trio.sleep(self.random.uniform(0, 5))
            with trio.CancelScope(shield=True):
                await member.kill() if what == "is killed" else site.isolate(member)

        async with trio.open_nursery() as nursery:
            if what == "cannot start it":
                site.broken.add((member.id, name))
            elif what == "installs slowly":
                self.slow.add(member.id)
            elif what:
                nursery.start_soon(interrupt)
            yield
            nursery.cancel_scope.cancel()
        site.broken.clear()
        self.slow.clear()
        site.network.heal()
        if member.daemon is None:
            await site.start(member)

    def choose_fault(self, leader):
        standbys = [each for each in self.site.servers if each is not leader]
        choice = self.random.random()
        if choice < 0.2:
            return "cannot start it", leader
        if choice < 0.7:
            return self.random.choice(FAULTS_OF_STANDBY), self.random.choice(standbys)
        return "", leader

    async def push(self, number):
        site = self.site
        random = self.random
        leader = await self.settle()
        name = random.choice(NAMES)
        behaviour = random.choice(
            [*BAD, *["breaks-web"] * 3 * (name == "dns"), "slow", *["good"] * 5]
        )
        script = f"{behaviour} {number}"
        token = str(number) if random.random() < 0.3 else self.tokens[name]
        is_stopped = random.random() < 0.2
        what, member = self.choose_fault(leader)
        is_leaders_fault = bool(what) and member is leader
        sender = random.choice([it for it in site.servers if it is not member or is_leaders_fault])
        print(f"{name}: {script}, {token=}, {is_stopped=}; {member.id} {what}, {leader.id} leads")

        if is_stopped:
            await leader.ask("service_stop", name=name)
        async with self.fault(what, member, name):
            with trio.fail_after(SETTLE_SECONDS):
                pushed = await site.deploy(sender, script, name=name, env={"TOKEN": token})
                if is_stopped:
                    assert pushed.exit_code == 0, pushed.output
                    exit_code = await self.start(leader, name)
                else:
                    exit_code = pushed.exit_code
            print(f"exit code {exit_code}")

            is_sound = behaviour in ("good", "slow") and not is_leaders_fault
            assert exit_code == (0 if is_sound else EXIT_REVERTED), pushed.output
            if is_sound:
                self.scripts[name] = script
            self.tokens[name] = token
            await soon(lambda: len(site.serving()) == len(NAMES) or not is_leaders_fault)
            assert site.serving() == self.scripts
            assert {each: site.variables(each)["TOKEN"] for each in NAMES} == self.tokens
            if not is_leaders_fault:
                assert leader.node.leads

    async def start(self, leader, name):
        """Start a stopped service, and return what the push would have exited with."""
        trials = leader.node.machine.trials
        version = trials.newest_version
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.site.command, leader, "service", "start", name)
            while leader.node.machine.trials.open:  # noqa: ASYNC110 - the state has no event
                await trio.sleep(1)
        assert leader.node.machine.trials.current.state == "good"
        return 0 if leader.node.machine.trials.newest_version == version else EXIT_REVERTED


@pytest.mark.parametrize("seed", SEEDS)
async def test_each_verdict_is_true(seed, monkeypatch):
    services = {"dns": SHARING, "web": SHARING, "mail": {"env": {"TOKEN": "1"}}}
    async with deployments(has_witness=seed % 3 == 2, **services) as site:
        operator = Operator(site, Random(seed), monkeypatch)
        for number in range(2, 2 + PUSHES):
            await operator.push(number)
