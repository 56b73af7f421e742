"""A real guard on a host whose nftables or network lock another program holds.

Holding the real locks would stall the whole machine. So each request that takes one in the kernel
waits here while a file of that name exists, in whichever thread makes it.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.guard.ipc import Answered, Ask, End, Fence, Fenced, Gone, HubFacts, Over, Start, Statuses
from nefia.guard.kinds.factory import to_section
from nefia.guard.kinds.kernel_lease import LATE_MS
from nefia.linux.syscalls import boottime
from tests.guard.addresses import BOTH, V4, V6, Neighbours
from tests.guard.guard_driver import LEADER, guard, shell
from tests.guard.hidden_processes import without
from tests.lab.hosts import needs_hosts
from tests.processes import lives, pid_in
from tests.waiting import SLOWDOWN, until

pytestmark = [needs_hosts, pytest.mark.realtime]
LEASE = 1.0 * SLOWDOWN
ADDRESS = AddressConfig(name="ip", addresses=tuple(BOTH), interface="eth0")
WITH_LOCKS = f"""
import os, socket, time
from nefia.guard import state_machine, stop_budget
from nefia.linux import netlink
stop_budget.KEPT_BUDGET *= {SLOWDOWN}  # Or an emulated guard is too slow for its kill timer.
state_machine.KEPT_BUDGET = stop_budget.KEPT_BUDGET
class Locking(socket.socket):
    def send(self, data, *flags):
        is_commit = self.proto == netlink.NETLINK_NETFILTER and data[4:6] == bytes([16, 0])
        lock = "network" if self.proto == netlink.NETLINK_ROUTE else "nftables" * is_commit
        while self.family == socket.AF_NETLINK and lock and os.path.exists("/run/" + lock):
            open("/run/" + lock + ".waiter", "w").close()
            time.sleep(0.005)
        return super().send(data, *flags)
socket.socket = Locking
"""


class Scene:
    def __init__(self, stack, tmp_path):
        self.lan = Neighbours(stack)
        self.guard = stack.enter_context(guard(tmp_path, host=self.lan.node))

    def renewing(self, condition, what):
        """The programs that one look at `condition` runs may take longer than a lease."""
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(until, condition, what)
            until(lambda: self.guard.renew(LEASE) or waiting.done(), what)
        return waiting.result()

    def start(self, config, hub=None):
        self.guard.send(Start(self.guard.next_seq(), to_section(config), LEADER, hub))
        self.await_answer()

    def await_answer(self):
        self.renewing(lambda: self.guard.has_sent(Answered, within=0.01), "it starts")
        assert self.guard.receive(Answered).error == ""

    @contextmanager
    def holding(self, lock):
        self.lan.node.run("touch", f"/run/{lock}")
        try:
            yield
        finally:
            self.lan.node.run("rm", f"/run/{lock}")

    def waits_for(self, lock):
        return f"{lock}.waiter" in self.lan.node.run("ls", "/run")

    def tables(self):
        return self.lan.node.run("nft", "list", "tables").count("nefia_")


@pytest.fixture
def scene(tmp_path, monkeypatch):
    without(monkeypatch, f"exec({WITH_LOCKS!r})")
    with ExitStack() as stack:
        made = Scene(stack, tmp_path)
        assert made.guard.begin(lease=LEASE, budget=LEASE) == ""
        yield made


@pytest.mark.parametrize("lock", ["nftables", "network"])
def test_the_lease_and_the_services_go_on(scene, lock):
    """The network lock also keeps the addresses' lifetime from being refreshed."""
    scene.start(ADDRESS)
    with scene.holding(lock):
        if lock == "nftables":
            scene.lan.node.run("nft", "flush", "chain", "arp", f"nefia_ip_{V4}", "outgoing")
        scene.renewing(lambda: scene.waits_for(lock), "a call waits")
        for each in BOTH if lock == "network" else ():
            scene.lan.ip(f"address change {each} dev eth0 valid_lft forever preferred_lft forever")
        end = boottime() + LEASE + 3
        scene.renewing(lambda: boottime() > end, "a lease and a lifetime pass")
        scene.renewing(lambda: scene.lan.answers(V4) == (True, True), "the address answers")
        scene.start(shell("exec sleep 100"))
        scene.guard.send(Ask())
        assert scene.guard.receive(Statuses).services.keys() == {"ip", "app"}


@pytest.mark.parametrize("lock", ["nftables", "network"])
def test_commands_end_on_time_and_the_tenure_only_after_the_last_call(scene, lock, tmp_path):
    port = HubFacts(51820, "ip link add wg0 type bridge", ("create",))
    scene.start(ADDRESS)
    scene.start(WireguardConfig(name="tunnel", config=tmp_path / "wg0.conf"), port)
    scene.start(shell(f"trap '' TERM; echo $$ > {tmp_path}/pid; exec sleep 100"))
    pid = pid_in(tmp_path / "pid")
    with scene.holding(lock):
        time.sleep(2 * LEASE)
        assert not lives(pid)
        assert [scene.lan.answers(ip) for ip in (V4, V6)] == [(False, False)] * 2
        assert scene.tables() == 3
        if scene.guard.has_sent(Over, within=0):  # The command was gone before the others' time.
            assert scene.guard.receive(Over).kept == ("ip", "tunnel")
        assert not scene.guard.has_sent(Over, within=0)
    scene.guard.receive(Over)
    assert (scene.tables(), scene.lan.has(V4)) == (0, False)


@pytest.mark.parametrize("lock", ["nftables", "network"])
def test_a_start_that_waits_in_the_kernel_is_undone_when_it_returns(scene, lock):
    with scene.holding(lock):
        scene.guard.begin_start(ADDRESS)
        scene.renewing(lambda: scene.waits_for(lock), "a call waits")
        scene.guard.send(End(scene.guard.next_seq(), "planned"))
        assert not scene.guard.has_sent(Gone, within=LEASE)
        assert not scene.guard.has_sent(Over, within=0)
    scene.guard.receive(Over)
    assert (scene.tables(), scene.lan.has(V4)) == (0, False)


@pytest.mark.parametrize("lock", ["nftables", "network"])
def test_a_start_that_queues_for_longer_than_a_lease_loses_no_step(scene, lock):
    """Making the lease may fail, so skipping it would leave the service unfenced."""
    scene.start(ADDRESS)
    with scene.holding(lock):
        scene.lan.node.run("nft", "flush", "ruleset")
        scene.renewing(lambda: scene.waits_for(lock), "a call waits")
        scene.guard.begin_start(AddressConfig(name="b", address="192.0.2.20/24", interface="eth0"))
        end = boottime() + 1.2 * LEASE
        scene.renewing(lambda: boottime() > end, "more than a lease passes")
    scene.await_answer()
    assert "192.0.2.20" in scene.lan.node.run("nft", "list", "ruleset")


def test_a_fence_silences_the_addresses_without_the_network_lock_but_only_with_the_last(scene):
    scene.start(ADDRESS)
    scene.start(AddressConfig(name="other", address="192.0.2.20/24", interface="eth0"))
    scene.guard.renew(60)
    with scene.holding("network"):
        scene.guard.send(Fence("other"))
        until(lambda: scene.lan.answers(V4) == (True, True), "the first service answers")
        scene.guard.send(End(scene.guard.next_seq(), "a later term", force=True))
        scene.guard.receive(Fenced)
        time.sleep(LATE_MS / 1000)
        assert scene.lan.has(V4)
        assert scene.lan.answers(V4) == (False, False)


def test_idle_services_make_no_commit(scene):
    generation = "from nefia.linux.nftables import generation; print(generation())"

    def commits():
        # Python may take longer than a lease to start, and the end of a lease is a commit.
        return scene.renewing(
            lambda: scene.lan.node.run(sys.executable, "-c", generation), "the count is read"
        )

    scene.start(ADDRESS)
    first = commits()
    end = boottime() + 2 * LEASE
    scene.renewing(lambda: boottime() > end, "two leases pass")
    assert commits() == first
