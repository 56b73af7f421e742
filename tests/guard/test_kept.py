"""A real guard that keeps a virtual IP and a tunnel's process after the lease has lapsed."""

import os
import signal
import time
from contextlib import ExitStack

import pytest

from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.guard.ipc import (
    Answered,
    Ask,
    End,
    Ending,
    HubFacts,
    LeaseHeld,
    Over,
    Pledged,
    Renew,
    Start,
    Statuses,
)
from nefia.guard.kinds.factory import to_section
from nefia.linux.syscalls import boottime
from tests.guard.addresses import V4, Neighbours
from tests.guard.guard_driver import LEADER, guard, shell
from tests.guard.hidden_processes import NO_CGROUPS, without
from tests.lab.hosts import needs_hosts
from tests.processes import lives, pid_in
from tests.waiting import SLOWDOWN, until

pytestmark = [needs_hosts, pytest.mark.realtime]
ADDRESS = AddressConfig(name="ip", address=f"{V4}/24", interface="eth0")
LONG = 30.0
"""A lease, in seconds, that no test waits for."""
BUDGET = 1.0 * SLOWDOWN


class Scene:
    """A guard that runs an address, a tunnel with a detached process, and a stubborn command."""

    def __init__(self, stack, directory, *, lease=LONG, budget=BUDGET):
        self.lan, self.budget = Neighbours(stack), budget
        self.guard = stack.enter_context(guard(directory, host=self.lan.node))
        assert self.guard.begin(lease=lease, budget=budget) == ""
        self.pledge = self.guard.receive(Pledged)
        script = f"""case $1 in
            create) ip link add wg0 type bridge
                (setsid sh -c "trap '' TERM; echo \\$$ > {directory}/tunnel; exec sleep 100" &) ;;
            *) echo $1 >> {directory}/hooks ;; esac"""
        hub = HubFacts(51820, script, ("create", "pre-down", "post-down"))
        tunnel = WireguardConfig(name="tunnel", config=directory / "wg0.conf")
        app = shell(f"trap '' TERM; echo $$ > {directory}/app; exec sleep 100")
        for config, facts in ((ADDRESS, None), (tunnel, hub), (app, None)):
            self.guard.send(Start(self.guard.next_seq(), to_section(config), LEADER, facts))
            until(lambda: self.guard.renew(lease) or self.has_sent(Answered), "it starts")
            assert self.guard.receive(Answered).error == ""
        self.tunnel, self.app = pid_in(directory / "tunnel"), pid_in(directory / "app")
        self.hooks = directory / "hooks"

    def has_sent(self, kind):
        return self.guard.has_sent(kind, within=0.01)

    def lapse(self):
        self.guard.send(End(self.guard.next_seq(), "a test", is_lapse=True))
        return self.guard.receive(Ending).kept

    def last_renewal(self, seconds):
        """Renew once more, and return the end of the lease."""
        self.guard.send(Renew(end := boottime() + seconds))
        while self.guard.receive(LeaseHeld).lease_end != end:
            pass
        return end


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.mark.parametrize("lacks", ["pass", NO_CGROUPS], ids=["cgroups", "proc"])
def test_they_outlast_the_fence_and_pass_to_a_new_tenure(stack, tmp_path, monkeypatch, lacks):
    without(monkeypatch, lacks)
    scene = Scene(stack, tmp_path)
    assert scene.lapse() == ("ip", "tunnel")
    assert scene.guard.receive(Over).kept == ("ip", "tunnel")
    assert (lives(scene.app), lives(scene.tunnel)) == (False, True)
    scene.guard.renew(LONG)
    assert scene.guard.start(shell("true")) == "there is no lease"
    assert "kept services of term 1" in scene.guard.begin(2)
    assert scene.guard.begin(1, lease=LONG, budget=BUDGET) == ""
    assert scene.guard.receive(Pledged) != scene.pledge
    assert scene.guard.start(shell("exec sleep 100")) == ""
    scene.guard.send(Ask())
    assert scene.guard.receive(Statuses).services.keys() == {"ip", "tunnel", "app"}
    assert (lives(scene.tunnel), scene.hooks.exists()) == (True, False)
    scene.guard.end()
    assert (lives(scene.tunnel), scene.lan.has(V4)) == (False, False)
    assert "has begun" in scene.guard.begin(1)


def test_without_a_renewal_they_end_with_their_hooks(stack, tmp_path):
    scene = Scene(stack, tmp_path, lease=BUDGET)
    end = scene.last_renewal(BUDGET)
    assert scene.guard.receive(Ending).kept == ("ip", "tunnel")
    assert scene.guard.receive(Ending).kept == ()
    assert boottime() >= end + BUDGET - 0.2
    while scene.guard.receive(Over).kept:
        pass
    assert (lives(scene.tunnel), scene.lan.has(V4)) == (False, False)
    assert scene.hooks.read_text().split()[-1] == "post-down"
    assert scene.guard.begin(1) == ""


def test_the_address_answers_beyond_the_lease_and_a_renewal_prolongs_that(stack, tmp_path):
    scene = Scene(stack, tmp_path, lease=BUDGET, budget=2 * BUDGET)
    end = scene.last_renewal(BUDGET)
    scene.guard.receive(Ending)
    assert scene.lan.answers(V4) == (True, True)
    until(lambda: scene.guard.renew(BUDGET) or boottime() > end + 2 * BUDGET, "the budget passes")
    assert scene.lan.answers(V4) == (True, True)


def test_a_guard_that_freezes_meanwhile_is_fenced_within_the_budget(stack, tmp_path):
    scene = Scene(stack, tmp_path, lease=BUDGET, budget=2 * BUDGET)
    end = scene.last_renewal(BUDGET)
    scene.guard.receive(Over)
    os.kill(scene.guard.process.pid, signal.SIGSTOP)
    time.sleep(end + 2 * BUDGET - boottime())
    assert not lives(scene.tunnel)
    assert scene.lan.answers(V4) == (False, False)
    assert scene.guard.wait() == -signal.SIGKILL


def test_nothing_is_kept_once_its_table_is_gone(stack, tmp_path):
    scene = Scene(stack, tmp_path)
    scene.lan.node.run("nft", "delete", "table", "arp", f"nefia_ip_{V4}")
    assert scene.lapse() == ("tunnel",)
    scene.guard.receive(Over)
    assert not scene.lan.has(V4)


@pytest.mark.parametrize(("budget", "lifetime"), [(0.5, 4), (4.5, 8), (5.0, 4)])
def test_the_lifetime_covers_the_extension_unless_it_fences_in_time(
    stack, tmp_path, budget, lifetime
):
    lan = Neighbours(stack)
    running = stack.enter_context(guard(tmp_path, host=lan.node))
    assert running.begin(lease=1.9, budget=budget) == ""
    assert running.start(ADDRESS) == ""
    running.renew(1.9)
    running.send(Ask())
    assert running.receive(Statuses).services["ip"]["lifetime_s"] == lifetime
