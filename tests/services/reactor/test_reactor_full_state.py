"""The Reactor in a state that is full or flooded, and what it tells the operator."""

import json

import pytest
import trio

from nefia.api.remarks.node import StateNearlyFull
from nefia.base.errors import Overloaded
from nefia.config.schema.reactor import AlertConfig
from nefia.services.reactor.events import parse_event
from nefia.services.reactor.rules import OUTBOX_QUEUE, Rules
from nefia.state import commands as c
from nefia.state.records import TaskState
from tests.daemon.commands import alone
from tests.services.reactor.driving import (
    EVENT,
    FakeNode,
    asked,
    connected,
    reactor_config,
    rule,
    started,
)
from tests.services.reactor.performer import Performer, begun, only, ordered
from tests.state.events import LARGE as LARGE_PAYLOAD
from tests.state.events import event
from tests.state.filling import MIB, fill, limited, push
from tests.tls.cluster import tls_cluster
from tests.waiting import eventually

LARGE = EVENT | {"data": {"padding": "x" * 50_000}}


async def test_a_finished_action_drops_its_payload():
    node = FakeNode()
    async with started(reactor_config(rule(AlertConfig())), node) as stage:
        async with connected(stage.url) as beacon:
            assert await asked(beacon, EVENT) == {"ack": "1"}
        await eventually(lambda: only(node).state is TaskState.DONE)
    assert only(node).payload == b"null"


async def test_a_noisy_host_is_refused_and_named_until_there_is_room():
    node = FakeNode(limited(MIB))
    async with started(node=node) as stage, connected(stage.url) as beacon:
        answers = [await asked(beacon, LARGE | {"id": str(number)}) for number in range(5)]
        assert answers[-1]["error"]["code"] == "overloaded"
        assert answers[-1]["error"]["again"]
        assert await asked(beacon, LARGE | {"host": "web-2"}) == {"ack": "1"}
        assert "refuses the events of web-1" in stage.reactor.status().warning
        node.driver.do(c.RemoveMatchingTasks("pending", "events"))
        assert stage.reactor.status().warning == ""


@pytest.mark.release
@pytest.mark.simulated
async def test_a_refused_event_costs_no_entry_of_the_log():
    async with tls_cluster(formed=False) as cluster:
        replica = (await alone(cluster)).node.replica
        await trio.sleep(5)  # The leader sets its own limit first.
        await replica.change(c.SetStateLimit(MIB))
        for _ in range(4):
            await replica.change(event(payload=LARGE_PAYLOAD))
        last_index = replica.raft.log.last_index
        with pytest.raises(Overloaded, match="its share"):
            await replica.change(event())
        assert replica.raft.log.last_index == last_index


def test_the_clusters_events_overtake_a_backlog():
    node = FakeNode()
    ordered(node, 5)
    own = parse_event(json.dumps(EVENT | {"type": "nefia.failover"}))
    node.driver.do(c.PushClusterEvent(Rules([rule(AlertConfig())]).tasks(*own)))
    assert b"nefia.failover" in node.driver.claim(OUTBOX_QUEUE).payload


async def test_an_action_whose_result_does_not_fit_is_not_repeated(autojump_clock):
    async def talkative():
        return {"output": "x" * 4000}

    node = FakeNode(limited(MIB))
    ordered(node)
    for task in node.driver.claims(limit=fill(node.driver, lambda n: push())):
        node.driver.do(c.FailTask(task.id, task.token, "x" * 1000, None))
    perform = Performer(talkative)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert len(perform.done) == 1
    assert b"dropped" in only(node).result


@pytest.mark.parametrize(
    ("parts", "queue", "state", "advice"),
    [
        ("tasks 9MiB", "_reactor", "done", "nefia queue remove --queue _reactor --state done"),
        ("tasks 9MiB", "a; b", "pending", "nefia queue remove --queue 'a; b' --state pending"),
        ("tasks 9MiB", "a", "leased", "let the queue's workers finish"),
        ("sessions 9MiB, tasks 1MiB", "", "", "nefia session close"),
        ("request ids 9MiB", "", "", "in batches"),
    ],
)
def test_the_advice_fits_what_fills_the_state(parts, queue, state, advice):
    assert advice in str(StateNearlyFull(0.9, 10 * MIB, parts, queue, state))
