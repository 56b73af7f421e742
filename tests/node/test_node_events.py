"""The cluster's own events, from their source to a Reactor's rules, on real nodes."""

import json
from collections.abc import Hashable
from typing import Any

import pytest
import trio
from attrs import evolve

from nefia.api.remarks.daemon import CertificateNotYetValid
from nefia.base.errors import Overloaded
from nefia.config.schema.reactor import EnqueueConfig, ReactorConfig
from nefia.node.conditions import recorder
from nefia.node.history import EventRecorder
from nefia.raft.lapse import PATIENCE_TIMEOUTS
from nefia.services.reactor.cluster_events import MEMORY, ClusterEvents
from nefia.services.reactor.service import Reactor
from nefia.services.tenure import TenureManager
from nefia.state.cluster.events import shown
from nefia.state.commands import Command, PushTasks, Remember
from nefia.state.records import Outcome
from nefia.storage.interface import DiskSpace
from tests.node.cluster import Cluster, Process
from tests.node.service_stubs import ServiceCluster
from tests.services.reactor.driving import rule

pytestmark = pytest.mark.release

CONFIG = ReactorConfig(name="reactor", rules=(rule(EnqueueConfig(queue="own"), type="nefia.*"),))


class Reacting(ServiceCluster):
    """Runs a Reactor without `listen`, followed by the service "a"."""

    def _started(self, process: Process) -> None:
        super()._started(process)
        node, guard = process.node, self.guards[process.name]
        network = self.cluster.net.of(process.name)
        reactor = Reactor(
            CONFIG, node=node, clock=process.clock, network=network, nursery=self._nursery
        )
        node.services = TenureManager(node, process.clock, [reactor, *guard.services], guard=guard)
        node.member_health.update(services=("reactor", *node.member_health.own.services))

    def told(self, name: str) -> list[dict[str, Any]]:
        machine = max((p.machine for p in self.cluster.up.values()), key=lambda m: m.applied_index)
        events = [json.loads(task.payload) for task in machine.list_tasks("own")[0]]
        return [event for event in events if event["type"] == f"nefia.{name}"]

    async def hosts(self, name: str, seconds: float = 5) -> list[str]:
        """Wait that long, and return the hosts of the reported events."""
        await trio.sleep(seconds)
        return [event["host"] for event in self.told(name)]


@pytest.fixture
async def own(nodes: Cluster, nursery: trio.Nursery) -> Reacting:
    reacting = Reacting(nodes, nursery, ("a",))
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(1)
    return reacting


async def test_a_healthy_cluster_reports_its_start_and_then_writes_nothing(
    own: Reacting,
) -> None:
    index = own.cluster.up["n1"].machine.applied_index
    assert await own.hosts("leader_changed", 10) == ["n1"]
    assert own.cluster.up["n1"].machine.applied_index == index
    assert [each["data"]["detail"] for each in own.told("services_running")] == ["reactor, a"]
    changes = [(each["data"]["kind"], each["host"]) for each in own.told("members_changed")]
    assert changes == [(kind, name) for name in ("n2", "n3") for kind in ("added", "promoted")]
    assert own.told("node_unfit") == own.told("member_unreachable") == []


async def test_the_first_leader_is_no_cause_for_alarm(own: Reacting) -> None:
    await own.cluster.ask("n1", "transfer_leader", to="n2")
    assert await own.hosts("leader_changed") == ["n1", "n2"]
    first, second = own.told("leader_changed")
    assert (first["severity"], first["data"]["detail"]) == ("info", "it is the first leader")
    assert second["severity"] == "warning"


async def test_the_end_of_a_problem_is_reported(own: Reacting) -> None:
    own.cluster.crash("n3")
    own.links_down["n2"].set(True)
    assert await own.hosts("member_unreachable", 10) == ["n3"]
    assert own.told("member_returned") == own.told("node_fit") == []
    await own.cluster.start("n3")
    own.links_down["n2"].set(False)
    assert await own.hosts("member_returned", 30) == ["n3"]
    assert await own.hosts("node_fit", 0) == ["n2"]


@pytest.mark.parametrize("when", ["running", "starting", "ending"])
async def test_a_service_that_an_operator_stops_has_not_failed(own: Reacting, when: str) -> None:
    [service] = own.guards["n1"].services
    if when == "starting":
        service.start_seconds, service.broken = 1.0, "it was stopped"
        await own.cluster.ask("n1", "service_restart", name="a")
    elif when == "ending":  # It ends by itself in the instant in which the stop arrives.
        own.cluster.up["n1"].node.services.supervisor.want({"a"})
        service.fail()
    await own.cluster.ask("n1", "service_stop", name="a")
    assert await own.hosts("service_failed") == []


async def test_a_failover(own: Reacting) -> None:
    own.cluster.crash("n1")
    leader = await own.cluster.new_leader("n1")
    assert await own.hosts("member_unreachable", 15) == ["n1"]
    for name in ("leader_changed", "services_running"):
        assert await own.hosts(name, 0) == ["n1", leader]


async def through_a_leader_that_cannot(own: Reacting, kind: type[Command]) -> list[str]:
    """Let n2 lead, fail to commit such a command, and die. Return all nodes that have led."""
    replica = own.cluster.up["n2"].node.replica
    change = replica.change

    async def refusing(command: Command, request_id: str = "", client: Hashable = None) -> Outcome:
        if isinstance(command, kind) and getattr(command, "service", MEMORY) == MEMORY:
            raise Overloaded("not now")
        return await change(command, request_id, client)

    replica.change = refusing  # type: ignore[method-assign]
    await own.cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(2)
    own.cluster.crash("n2")
    return ["n1", "n2", await own.cluster.new_leader("n2")]


@pytest.mark.parametrize("kind", [PushTasks, Remember])
async def test_an_event_that_a_leader_left_half_done_is_reported_once(
    own: Reacting, kind: type[Command]
) -> None:
    leaders = await through_a_leader_that_cannot(own, kind)
    assert await own.hosts("leader_changed") == leaders


async def test_without_the_cursor_a_failover_is_lost(
    own: Reacting, monkeypatch: pytest.MonkeyPatch
) -> None:
    beginning = ClusterEvents._first_cursor

    def forgetful(self: ClusterEvents) -> int:
        with monkeypatch.context() as patch:
            patch.setattr("nefia.services.reactor.cluster_events.CURSOR", "another")
            return beginning(self)

    monkeypatch.setattr(ClusterEvents, "_first_cursor", forgetful)
    leaders = await through_a_leader_that_cannot(own, PushTasks)
    assert await own.hosts("leader_changed") == leaders[::2]


async def test_a_reactor_that_was_stopped_catches_up(own: Reacting) -> None:
    await own.cluster.ask("n1", "service_stop", name="reactor")
    await own.cluster.ask("n1", "transfer_leader", to="n2")
    assert await own.hosts("leader_changed") == ["n1"]
    await own.cluster.ask("n2", "service_start", name="reactor")
    assert await own.hosts("leader_changed") == ["n1", "n2"]


@pytest.mark.parametrize("on_failure", ["retry", "yield"])
async def test_a_service_that_fails_and_starts_no_more(own: Reacting, on_failure: str) -> None:
    [service] = own.guards["n1"].services
    service.config = evolve(service.config, on_failure=on_failure)
    service.broken, service.stop_seconds = "it cannot", 0.2
    service.fail()
    assert await own.hosts("service_failed") == ["n1"]
    assert own.told("service_failed")[0]["data"]["service"] == "a"
    assert (own.cluster.leader == "n1") is (on_failure == "retry")


@pytest.mark.parametrize("leader_dies", [False, True])
async def test_the_problems_of_a_follower(own: Reacting, leader_dies: bool) -> None:
    if leader_dies:
        own.cluster.crash("n1")
    own.cluster.disks["n3"].space = DiskSpace(1, 2**30)
    due = CertificateNotYetValid("a long subject\n" * 100)
    own.cluster.up["n3"].node.conditions.add_source(lambda: [due])
    own.links_down["n3"].set(True)
    for name in ("disk_low", "certificate_expiring", "node_unfit"):
        assert await own.hosts(name) == ["n3"]


async def test_a_leader_that_becomes_ineligible(own: Reacting) -> None:
    own.links_down["n1"].set(True)
    assert await own.hosts("node_unfit") == ["n1"]
    assert own.cluster.leader != "n1"


async def test_a_lasting_problem_is_repeated_only_as_a_reminder(
    own: Reacting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "REPEAT_MS", 1000)
    monkeypatch.setattr(recorder, "REMINDER_SECONDS", 12.0)
    own.cluster.disks["n1"].space = DiskSpace(1, 2**30)
    assert await own.hosts("disk_low", 10) == ["n1"]
    assert await own.hosts("disk_low", 10) == ["n1", "n1"]


async def test_a_problem_that_returns_soon_and_lasts_is_reported_after_the_quiet_period(
    own: Reacting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "REPEAT_MS", 30_000)
    for free_bytes, seconds in ((1, 3), (2**30, 16), (1, 5)):
        own.cluster.disks["n1"].space = DiskSpace(free_bytes, 2**30)
        assert await own.hosts("disk_low", seconds) == ["n1"]
    assert await own.hosts("disk_low", 12) == ["n1", "n1"]


async def test_nothing_of_a_lost_tenure_is_reported_in_a_later_term(own: Reacting) -> None:
    first = own.cluster.up["n1"]
    for name in ("n2", "n3"):
        own.cluster.crash(name)
    await trio.sleep(PATIENCE_TIMEOUTS + 1)
    await own.cluster.start("n2")
    await trio.sleep(5)
    if own.cluster.leader != "n1":
        await own.cluster.ask("n2", "transfer_leader", to="n1")
        await trio.sleep(2)
    term, lines = first.node.replica.raft.term, first.machine.history_after(0)
    told = [shown(line).detail for line in lines if (line.term, line.kind) == (term, "service")]
    assert told == ["reactor runs", "a runs"]


@pytest.mark.parametrize("seen", [True, False])
async def test_a_corrupt_log(own: Reacting, seen: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is reported even if no leader recorded it during the repair."""
    if not seen:
        monkeypatch.setattr(EventRecorder, "record_repairs", staticmethod(trio.sleep_forever))
        await own.cluster.ask("n1", "transfer_leader", to="n2")
    own.cluster.crash("n3")
    own.cluster.disks["n3"].spoil(8, 9)
    await own.cluster.start("n3")
    assert await own.hosts("log_damaged", 10) == ["n3"]


async def test_a_new_member_is_silent_only_from_when_it_was_added(own: Reacting) -> None:
    """The same measure removes members under `dead_peer_cleanup`."""
    await trio.sleep(10)
    await own.cluster.ask("n1", "add_peer", id="n4", addr="n4:9700", wait=False, preflight=False)
    assert await own.hosts("member_unreachable", 3) == []
    assert await own.hosts("member_unreachable", 5) == ["n4"]
