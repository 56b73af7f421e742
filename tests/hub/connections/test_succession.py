"""Which entries a new leader puts into its kernel, and which it deletes."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import Conflict
from nefia.config.schema.services import WireguardConfig
from nefia.hub.connections import conntrack
from nefia.hub.connections.copy import COPY_CONNECTIONS, Batch, Copy
from nefia.hub.connections.replication import Replication
from nefia.hub.connections.succession import Succession
from nefia.hub.connections.tracker import Tracker
from tests.hub.connections.samples import DEVICES, VIRTUAL_IP, peers, tcp
from tests.hub.connections.stub_node import Node

SERVED_TERM = 5
CONNECTION = tcp(1, 40_000)
NO_TASKS = SimpleNamespace(start_soon=lambda *_: None)
"""A nursery that starts nothing, since a serving tunnel's task would read the real kernel."""


def leader(node: Node, nursery: trio.Nursery) -> Succession:
    """Return a tunnel that serves one connection."""
    succession = Succession("wg0", node, nursery)
    succession.serve(SERVED_TERM, [VIRTUAL_IP], lambda: True)
    ledger = succession._serving.ledger
    ledger.devices = DEVICES
    ledger.add(CONNECTION)
    return succession


def former_leader(node: Node, nursery: trio.Nursery) -> Succession:
    succession = leader(node, nursery)
    succession.end()
    return succession


@pytest.mark.parametrize(("terms_later", "insertions"), [(0, 0), (1, 0), (2, 1)])
async def test_a_leader_inserts_its_own_entries_only_if_another_may_have_led(
    nursery, terms_later, insertions
):
    node = Node()
    succession = former_leader(node, nursery)
    succession.insert_copy(SERVED_TERM + terms_later)
    await succession.admit({})
    assert len(node.inserted) == insertions
    assert node.deleted == [CONNECTION.original], "its device is gone in any case"


async def test_a_former_leader_inserts_the_copy_of_its_successor(nursery):
    node = Node()
    succession = former_leader(node, nursery)
    succession.take(Batch("wg0", SERVED_TERM + 1, 0, 0, [CONNECTION], [], is_complete=True))
    succession.insert_copy(SERVED_TERM + 2)
    await succession.admit({})
    assert len(node.inserted) == 1


async def test_a_second_election_before_the_start_still_checks_the_inherited_entries(nursery):
    node = Node()
    succession = former_leader(node, nursery)
    succession.insert_copy(SERVED_TERM + 2)
    succession.insert_copy(SERVED_TERM + 3)
    await succession.admit({})
    assert node.inserted == [conntrack.insertion(CONNECTION, conntrack.timeouts())]
    assert node.deleted == [CONNECTION.original]


async def test_inherited_entries_are_checked_although_the_peers_are_the_same(nursery):
    node = Node()
    succession = Succession("wg0", node, nursery)
    nobody = {}
    await succession.admit(nobody)
    succession.take(Batch("wg0", 1, 0, 0, [replace(CONNECTION, opener="a")], [], is_complete=True))
    succession.insert_copy(2)
    await succession.admit(nobody)
    assert node.deleted == [CONNECTION.original]


async def test_before_a_hook_has_added_its_peers_only_a_reassigned_address_loses_entries(nursery):
    node = Node()
    succession = former_leader(node, nursery)
    await succession.admit({}, are_all=False)
    assert node.deleted == []
    await succession.admit(peers(b="10.77.0.1/32"), are_all=False)
    assert node.deleted == [CONNECTION.original]


async def test_a_device_that_is_removed_while_the_tunnel_runs_loses_its_entries():
    node = Node()
    succession = leader(node, NO_TASKS)
    await succession.admit(peers(a="10.77.0.1/32"))
    assert node.deleted == []
    await succession.admit({})
    assert node.deleted == [CONNECTION.original]


@pytest.mark.parametrize(("term", "goes_on"), [(SERVED_TERM, True), (SERVED_TERM + 1, False)])
async def test_only_a_later_term_ends_the_serving(term, goes_on):
    elected = leader(Node(), NO_TASKS)
    elected.insert_copy(term)
    assert elected.is_serving is goes_on
    fed = leader(Node(), NO_TASKS)
    fed.take(Batch("wg0", term, 0, 0, [], [], is_complete=True))
    assert fed.is_serving is goes_on


async def test_the_last_changes_are_sent_only_within_a_planned_stop():
    succession = leader(Node(), NO_TASKS)
    flush = succession._serving.flush = AsyncMock()
    await succession.finish_stop()
    await succession.prepare_stop(0)
    assert not succession.is_serving
    await succession.finish_stop()
    succession.end()
    await succession.finish_stop()
    assert flush.await_args_list == [call(probe=True), call(probe=False)]


class NodeWithStandby(Node):
    """Its standby takes `seconds` to answer each batch."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds
        self.copy = Copy()

    def standbys(self):
        return {"b"}

    def update_table(self):
        is_updated = trio.Event()
        is_updated.set()
        return is_updated

    async def send(self, node_id, batch):
        await trio.sleep(self.seconds)
        return self.copy.take(batch, 100, lambda _: b"")


@pytest.mark.parametrize(
    ("answer_seconds", "stop_seconds", "lacking"),
    [(0.01, 10, []), (1.5, 10, ["b"]), (0.01, 0.1, ["b"])],
    ids=["in time", "slow standby", "no feed yet"],
)
async def test_a_stop_right_after_the_start_hands_the_connections_over_or_warns(
    autojump_clock, monkeypatch, answer_seconds, stop_seconds, lacking
):
    async def read_the_kernel(tracker):
        await trio.sleep(0.05)
        tracker.is_whole = True
        await tracker.read_events()

    monkeypatch.setattr(Tracker, "run", read_the_kernel)
    monkeypatch.setattr(Succession, "_devices_of", AsyncMock(return_value=DEVICES))
    monkeypatch.setattr(conntrack, "entry_count", lambda: 50_000)  # This delays the feeds.
    node = NodeWithStandby(answer_seconds)
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            succession = leader(node, nursery)
            await succession.prepare_stop(stop_seconds)
            await succession.finish_stop()
            succession.end()
    assert [*node.copy.connections] == ([] if lacking else [CONNECTION.original])
    assert [it["peer"] for it in logs if it["event"] == "connections_not_handed_over"] == lacking


@pytest.mark.parametrize(("leads", "term"), [(True, SERVED_TERM), (False, SERVED_TERM + 1)])
async def test_a_batch_is_refused_by_a_leader_and_in_a_later_term(leads, term):
    """A node that takes a batch deletes its kernel's entries, as those of an earlier tenure."""
    handlers = {}
    calls = SimpleNamespace(serve=handlers.__setitem__)
    node = SimpleNamespace(node_id="a", leads=leads, term=term, calls=calls, leader_tasks=[])
    replication = Replication(node, TrioNodeClock(), NO_TASKS)
    tunnel = WireguardConfig(name="wg0", config=Path("wg0.conf"), gateway=True, nat=False)
    replication.configure([tunnel])
    with pytest.raises(Conflict):
        handlers[COPY_CONNECTIONS]("b", Batch("wg0", SERVED_TERM, 0, 0, [], [], is_complete=True))


@pytest.mark.parametrize(
    ("has_successor", "successor_serves", "stays"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
async def test_the_table_of_an_exiting_leader_stays_while_its_successor_starts(
    autojump_clock, has_successor, successor_serves, stays
):
    node = Mock(node_id="a", leaves_working_successor=has_successor)
    replication = Replication(node, TrioNodeClock(), NO_TASKS)
    succession = replication._successions["wg0"] = former_leader(Node(), NO_TASKS)
    if successor_serves:
        succession.take(Batch("wg0", SERVED_TERM + 1, 0, 0, [CONNECTION], [], is_complete=True))
    removed_at = []
    replication._put = AsyncMock(side_effect=lambda _: removed_at.append(trio.current_time()))
    replication._has_used_table = True
    with trio.move_on_at(0):
        await replication.run()
    assert [at > 0 for at in removed_at] == [stays]
