"""No successor starts, and no stop is over, while writes are on their way to a share."""

import math

import pytest
import trio
from attrs import evolve

from nefia.guard.ipc import Share
from nefia.guard.share_fence.protocol import Answer
from nefia.services.shares.claims import RETRY_SECONDS, ShareClaims
from nefia.services.shares.locate import Found
from tests.node.service_stubs import ServiceCluster, StubGuard, StubService

NAS = Share("/mnt/nas", "/mnt/nas")
LEASE_SECONDS = 0.5


class Database(StubService):
    async def start(self, tenure):
        await self._guard.shares.claim(evolve(self.config, shared_data=("/mnt/nas/db",)))
        await super().start(tenure)

    def end(self):
        if self.runs:
            super().end()
            self._guard.shares.service_ended(self.config.name)


class Fence:
    """A share fence that takes notes, and judges views as the real one does."""

    is_silent = False
    failure = ""

    def __init__(self):
        self.held = ()
        self.lease = None
        self.is_doomed = False
        self.open_until = -math.inf

    async def run(self, on_left):
        await trio.sleep_forever()

    def seen(self, view):
        self.is_doomed |= bool(self.held) and view.supersedes(self.lease)

    def renew(self, view, end):
        self.seen(view)
        self.lease = view
        self.open_until = end

    async def hold(self, share):
        self.held = (share,)
        return Answer(1)

    async def release(self, share):
        self.held = ()
        return ""


class SyncingGuard(StubGuard):
    """Each of its syncs takes `sync_seconds`, and ends with `sync_error`."""

    sync_seconds = 20.0
    sync_error = ""
    synced_at = math.inf

    def __init__(self, *arguments):
        async def locate(_service):
            return [Found(NAS, needs_gate=True)]

        super().__init__(*arguments)
        self.services = [Database(each.config, self) for each in self.services]
        self.fence = Fence()
        self.shares = ShareClaims(self, self.clock, locate, self.fence)

    async def run(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.shares.run)
            await super().run()

    async def ask(self, make):
        await trio.sleep(self.sync_seconds)
        if not self.sync_error:
            self.synced_at = trio.current_time()
        return self.sync_error


@pytest.fixture
async def services(nodes, nursery):
    made = ServiceCluster(nodes, nursery, names=("db",), new_guard=SyncingGuard)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(made.lives.running)
    return made


async def next_life(services):
    await services.cluster.until(lambda: len(services.lives.lives) > 1)
    return services.lives.lives[1]


async def test_a_switchover_waits_for_the_sync(services):
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    successor = await next_life(services)

    assert successor.node == "n2"
    assert 0 <= successor.begin - services.guards["n1"].synced_at < LEASE_SECONDS
    assert not services.guards["n1"].fence.held


async def test_after_a_failed_sync_the_successor_waits_out_the_lease(services):
    guard = services.guards["n1"]
    guard.sync_seconds = 2.0
    guard.sync_error = "it has made no progress"
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    successor = await next_life(services)

    failed_at = services.lives.lives[0].end + guard.sync_seconds
    assert successor.begin > failed_at + LEASE_SECONDS
    assert successor.begin > guard.fence.open_until
    assert [each.code() for each in guard.shares.remarks()] == ["share_not_synced"]

    guard.sync_error = ""
    await trio.sleep(2 * RETRY_SECONDS)
    assert guard.shares.are_settled


async def test_a_stop_waits_for_the_sync(services):
    services.guards["n1"].sync_seconds = 5.0
    await services.cluster.ask("n1", "service_stop", name="db")

    assert trio.current_time() >= services.guards["n1"].synced_at


async def test_a_restart_does_not_wait_for_the_sync(services):
    await services.cluster.ask("n1", "service_restart", name="db")
    await next_life(services)

    assert services.guards["n1"].synced_at == math.inf
    assert services.cluster.up["n1"].node.services.unfenced() == []


async def test_a_failed_sync_ends_one_tenure_and_no_later_one(nodes, nursery):
    services = ServiceCluster(nodes, nursery, names=("db",), new_guard=SyncingGuard)
    await nodes.form("n1")
    await nodes.until(services.lives.running)
    guard = services.guards["n1"]
    guard.sync_seconds = 0.1
    guard.sync_error = "Input/output error"
    guard.services[0].fail()
    await trio.sleep(4 * RETRY_SECONDS)

    assert len(guard.begun) == 2
    assert services.lives.running()


async def test_the_gate_shuts_before_a_successor_starts_and_its_writes_are_doomed(services):
    fence = services.guards["n1"].fence
    services.guards["n1"].sync_seconds = math.inf
    services.cluster.isolate("n1")
    successor = await next_life(services)
    assert fence.open_until < successor.begin
    assert not fence.is_doomed

    services.cluster.heal()
    await services.cluster.until(lambda: fence.is_doomed)


async def test_the_next_lease_opens_the_gate_without_a_tenure(services):
    """The guard is not ready while a killed process hangs behind the gate."""
    cluster, guard = services.cluster, services.guards["n1"]
    guard.sync_seconds = math.inf
    for each in services.guards.values():
        each.vanish()
    for name in ("n2", "n3"):
        cluster.crash(name)
    await trio.sleep(5)
    assert guard.fence.open_until < trio.current_time()

    await cluster.restart("n2")
    await cluster.until(lambda: cluster.leader)
    if cluster.leader != "n1":
        await cluster.ask("n2", "transfer_leader", to="n1", force=True)
    await cluster.until(lambda: guard.fence.open_until > trio.current_time())
    assert len(services.lives.lives) == 1

    guard.return_()
    await next_life(services)
    assert not guard.fence.is_doomed


async def test_a_stop_that_hangs_on_its_share_is_not_waited_for(services):
    guard = services.guards["n1"]
    guard.services[0].config = evolve(guard.services[0].config, stop_timeout=600)
    guard.services[0].stop_seconds = math.inf
    guard.sync_seconds = 1.0
    guard.sync_error = "it has made no progress"
    asked = trio.current_time()
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    successor = await next_life(services)

    assert successor.begin - asked < 10
    assert successor.begin > guard.fence.open_until
