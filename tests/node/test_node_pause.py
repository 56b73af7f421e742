"""A leader wakes from a pause that its clocks do not show, as under a hypervisor."""

import math

import pytest
import trio

from nefia.api.remarks.causes import WriteFailed
from nefia.raft.messages import PreVote, RequestVote
from tests.node.cluster import Cluster, PausableClock
from tests.node.service_stubs import INNER, ServiceCluster, StubGuard

pytestmark = pytest.mark.release

HEARTBEAT_SECONDS = 0.1
MOMENT_SECONDS = 0.02
ROUNDING_SECONDS = 1e-9


class GuestClock(PausableClock):
    """A clock that stands still during a pause."""

    def __init__(self) -> None:
        super().__init__()
        self._lost_seconds, self._paused_at = 0.0, math.inf

    def now(self) -> float:
        return min(trio.current_time(), self._paused_at) - self._lost_seconds

    async def sleep_until(self, when: float) -> None:
        with self.deadline_scope(when):
            await trio.sleep_forever()

    def move_deadline(self, scope: trio.CancelScope, when: float) -> None:
        super().move_deadline(scope, when + self._lost_seconds + ROUNDING_SECONDS)

    def pause(self) -> None:
        self._paused_at = trio.current_time()
        super().pause()

    def resume(self) -> None:
        seconds = max(0.0, trio.current_time() - self._paused_at - ROUNDING_SECONDS)
        self._lost_seconds, self._paused_at = self._lost_seconds + seconds, math.inf
        for scope in self._deadlines:
            self._deadlines[scope] += seconds
        super().resume()


class RecordingGuard(StubGuard):
    """Notes when it was first told to end a tenure, and when to do that by force."""

    ended_at = forced_at = math.inf

    def end(self, reason: str, *, force: bool = False) -> None:
        self.ended_at = min(self.ended_at, trio.current_time())
        if force:
            self.forced_at = min(self.forced_at, trio.current_time())
        super().end(reason, force=force)


@pytest.fixture
async def services(nodes: Cluster, nursery: trio.Nursery) -> ServiceCluster:
    nodes.new_clock = lambda name: GuestClock()
    made = ServiceCluster(nodes, nursery, stops=lambda process: None, new_guard=RecordingGuard)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(made.lives.running()) == 3)
    return made


async def pause(services: ServiceCluster, seconds: float) -> str:
    """Pause n1's machine, and return its successor. The members' dials to n1 hang afterwards."""
    cluster, net = services.cluster, services.cluster.net
    connect = net.connect

    async def connect_unless_to_n1(source: str, address: str):
        if address.startswith("n1:"):
            await trio.sleep_forever()
        return await connect(source, address)

    net.connect = connect_unless_to_n1
    cluster.pause("n1")
    services.guards["n1"].clock.pause()
    await trio.sleep(seconds)
    for _, target, near, _ in net.streams:
        if target == "n1" and (pipe := near.outgoing).ended:
            # A closed lane's last messages never arrive.
            pipe.data.clear()
            pipe.arriving.clear()
    return await cluster.new_leader("n1")


def wake(services: ServiceCluster) -> float:
    services.guards["n1"].clock.resume()
    services.cluster.resume("n1")
    assert services.cluster.up["n1"].raft.lease_end > services.guards["n1"].clock.now()
    return trio.current_time()


@pytest.mark.parametrize("seconds", [2, 5, 30], ids=["all lanes", "its own lanes", "no lanes"])
async def test_it_fences_within_a_heartbeat(services: ServiceCluster, seconds: float) -> None:
    await pause(services, seconds)
    woke_at = wake(services)
    await trio.sleep(1)
    assert services.guards["n1"].forced_at - woke_at < HEARTBEAT_SECONDS + MOMENT_SECONDS


async def test_a_service_in_the_daemon_gets_no_half_of_the_stop_budget(
    services: ServiceCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.node.service_stubs.MAX_STOP_SECONDS", 1000.0)
    await pause(services, 5)
    wake(services)
    await trio.sleep(1)
    *_, inner = (e for e in services.lives.lives if (e.node, e.service) == ("n1", INNER))
    assert inner.end - services.guards["n1"].forced_at == pytest.approx(0.1, abs=MOMENT_SECONDS)


async def test_a_service_in_the_daemon_is_fenced_although_its_stop_budget_has_passed(
    nodes: Cluster, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clocks show this pause, so the graceful stop is cancelled as soon as it begins."""
    monkeypatch.setattr("tests.node.service_stubs.MAX_STOP_SECONDS", 1000.0)
    lives = ServiceCluster(nodes, nursery, stops=lambda process: None).lives
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(lives.running()) == 3)
    nodes.pause("n1")
    await trio.sleep(3)
    nodes.resume("n1")
    await trio.sleep(MOMENT_SECONDS)
    assert [life.node != "n1" for life in lives.running()] == [True] * 3
    assert lives.overlaps() == []


@pytest.mark.parametrize("ahead", [0, 1])
@pytest.mark.parametrize(("kind", "more"), [(PreVote, {"round": 1}), (RequestVote, {})])
async def test_a_request_that_stickiness_ignores_counts_if_its_term_is_later(
    services: ServiceCluster, kind, more, ahead: int
) -> None:
    sender = services.cluster.up["n2"]
    position = {"last_log_index": 1, "last_log_term": 1}
    term = sender.raft.term + ahead
    sender.node._mesh.send(kind(sender="n2", recipient="n1", term=term, **position, **more))
    await trio.sleep(MOMENT_SECONDS)
    guard = services.guards["n1"]
    assert [guard.ended_at < math.inf, guard.forced_at < math.inf] == [bool(ahead)] * 2


@pytest.mark.parametrize("how", ["switchover", "resignation", "partition", "frozen daemon"])
async def test_other_ends_are_not_forced(services: ServiceCluster, how: str) -> None:
    cluster, guard = services.cluster, services.guards["n1"]
    if how == "switchover":
        await cluster.ask("n1", "transfer_leader")
    elif how == "resignation":
        cluster.up["n1"].node.replica.resign(WriteFailed())
    elif how == "partition":
        cluster.isolate("n1")
        await cluster.new_leader("n1")
        cluster.heal()
    else:
        cluster.pause("n1")
        cluster.up["n1"].clock._paused_at = math.inf  # The machine's clock runs on.
        await cluster.new_leader("n1")
        cluster.resume("n1")
    await cluster.until(lambda: cluster.up["n1"].raft.leader_id in ("n2", "n3"))
    await trio.sleep(1)
    assert guard.ended_at < guard.forced_at == math.inf


@pytest.mark.parametrize("seconds", [5, 30], ids=["its own lanes", "no lanes"])
async def test_the_successor_notices_the_return_but_not_for_ever(
    services: ServiceCluster, seconds: float
) -> None:
    successor, noticed_at = await pause(services, seconds), []
    observers = services.cluster.up[successor].node.returning_members.observers
    observers.append(lambda: noticed_at.append(trio.current_time()))
    woke_at = wake(services)
    await trio.sleep(1)
    assert min(noticed_at, default=math.inf) - woke_at < HEARTBEAT_SECONDS + MOMENT_SECONDS
    del services.cluster.net.connect
    await trio.sleep(20)
    assert noticed_at[-1] >= services.guards["n1"].forced_at
    assert len(noticed_at) <= 3


async def test_a_leader_that_is_deposed_as_it_wakes_makes_itself_heard(
    services: ServiceCluster,
) -> None:
    """It sends no further heartbeat, and no datagram has waited for its answer."""
    cluster, noticed_at = services.cluster, []
    cluster.net.blocks_udp = True
    successor, old = cluster.up[await pause(services, 5)], cluster.up["n1"]
    successor.node.returning_members.observers.append(
        lambda: noticed_at.append(trio.current_time())
    )
    woke_at = wake(services)
    old.node.on_member_heard(successor.name, successor.raft.term)
    await trio.sleep(1)
    assert min(noticed_at, default=math.inf) - woke_at < MOMENT_SECONDS
