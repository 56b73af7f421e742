"""Changes and reads: each answer to a client is true."""

import json

import pytest
import trio

from nefia.admin.parser import parse_request
from nefia.admin.protocol import encode_answer
from nefia.base.errors import Conflict, NoLeader, NoQuorum, NotLeader, OutcomeUnknown
from nefia.state.commands import NewTask, PushTasks
from tests.node.cluster import Cluster

pytestmark = pytest.mark.slow


async def test_a_change_is_applied_everywhere(cluster: Cluster) -> None:
    task = (await cluster.push("n1", {"a": 1}))["task"]
    await cluster.until(cluster.is_calm)
    for process in cluster.up.values():
        assert process.machine.get_task(task["id"]).payload == b'{"a":1}'
    assert len(cluster.digests()) == 1


def proposed_together(process, *requests):
    """Propose requests as the admin server does, and return the list that gets their results."""
    lines = [json.dumps(each | {"seq": seq}).encode() for seq, each in enumerate(requests)]
    answers = []
    process.actions.propose([parse_request(line) for line in lines], answers.extend)
    return answers


async def test_each_request_of_a_batch_gets_its_own_result(cluster: Cluster) -> None:
    push = {"action": "queue_push"}
    answers = proposed_together(
        cluster.up["n1"],
        push | {"payload": "first"},
        push | {"payload": "invalid", "max_attempts": 0},
        {"action": "queue_cancel", "id": "99"},
        push | {"payload": "last"},
        {"action": "queue_cancel", "id": "1"},
    )
    await cluster.until(lambda: len(answers) == 5)
    shown = {request.seq: json.loads(encode_answer(0, result)) for request, result in answers}
    assert [shown[seq]["error"]["code"] for seq in (1, 2)] == ["invalid_argument", "not_found"]
    tasks = [shown[seq]["result"]["task"] for seq in (0, 3, 4)]
    assert [(task["id"], task["payload"], task["state"]) for task in tasks] == [
        ("1", "first", "pending"),
        ("2", "last", "pending"),
        ("1", "first", "cancelled"),
    ]


async def test_a_follower_refuses_each_request_of_a_batch(cluster: Cluster) -> None:
    answers = proposed_together(cluster.up["n2"], *[{"action": "queue_push", "payload": 1}] * 2)
    assert [(request.seq, type(error)) for request, error in answers] == [
        (0, NotLeader),
        (1, NotLeader),
    ]


async def test_commands_that_are_changed_together_have_a_result_each(cluster: Cluster) -> None:
    replica = cluster.up["n1"].node.replica
    commands = [PushTasks((NewTask(payload),)) for payload in (b"1", b"no JSON", b"2")]
    first, error, last = await replica.change_all(commands)
    assert (first.tasks[0].payload, last.tasks[0].payload) == (b"1", b"2")
    assert error.code == "invalid_argument"
    assert await replica.change_all([]) == []


async def test_a_follower_names_the_leader(cluster: Cluster) -> None:
    with pytest.raises(NotLeader) as refused:
        await cluster.push("n2", 1)
    assert refused.value.changed is False
    assert refused.value.details == {"leader_id": "n1", "leader_addr": "n1:9700"}
    assert "n1" in refused.value.message


async def test_a_follower_forwards(cluster: Cluster) -> None:
    task = (await cluster.push("n2", 1, forward=True))["task"]
    with pytest.raises(NotLeader):
        await cluster.ask("n2", "queue_get", id=task["id"])
    for name, forward in (("n1", False), ("n2", True)):
        found = await cluster.ask(name, "queue_get", id=task["id"], forward=forward)
        assert found["task"]["id"] == task["id"]


@pytest.mark.release
async def test_a_payload_is_the_same_by_way_of_a_follower(cluster: Cluster) -> None:
    payload = [-0.0, 2**70, 0.1234567890123456789, 1e22, "\ud800", {"b": 1, "a": "\u2028"}]
    for name in ("n1", "n2"):
        await cluster.push(name, payload, forward=True)
    first, second = cluster.up["n1"].machine.list_tasks()[0]
    assert first.payload == second.payload


async def test_a_forwarded_error_is_the_leaders(cluster: Cluster) -> None:
    await cluster.push("n2", 1, forward=True, request_id="r")
    with pytest.raises(Conflict):
        await cluster.push("n2", 2, forward=True, request_id="r")


async def test_a_repeated_request_answers_as_the_first_after_a_crash(cluster: Cluster) -> None:
    first = await cluster.push("n1", "once", request_id="r1")
    cluster.crash("n1")
    leader = await cluster.new_leader("n1")
    assert (await cluster.push(leader, "once", request_id="r1"))["task"]["id"] == (
        first["task"]["id"]
    )
    tasks = (await cluster.ask(leader, "queue_list"))["tasks"]
    assert [task["payload"] for task in tasks] == ["once"]


@pytest.mark.release
async def test_without_a_quorum_the_outcome_is_reported_as_unknown(cluster: Cluster) -> None:
    """The followers' disks hang, so n1 keeps leading but cannot commit."""
    cluster.disks["n2"].stall()
    cluster.disks["n3"].stall()
    began = trio.current_time()
    with pytest.raises(OutcomeUnknown) as unknown:
        await cluster.push("n1", "later", request_id="r1")
    assert trio.current_time() - began == pytest.approx(10.0)
    assert unknown.value.changed == "unknown"
    assert unknown.value.details["request_id"] == "r1"
    cluster.disks["n2"].release()
    cluster.disks["n3"].release()
    leader = await cluster.new_leader()
    await cluster.push(leader, "later", request_id="r1")
    assert len((await cluster.ask(leader, "queue_list"))["tasks"]) == 1


@pytest.mark.release
async def test_a_change_that_a_new_leader_drops_was_not_made(cluster: Cluster) -> None:
    cluster.isolate("n1")
    call = cluster.begin("n1", "queue_push", payload="dropped")
    leader = await cluster.new_leader("n1")
    await cluster.push(leader, "kept")
    cluster.heal()
    await cluster.until(lambda: call.over)
    assert isinstance(call.error, NotLeader)
    assert call.error.changed is False
    await cluster.until(cluster.is_calm)
    tasks = (await cluster.ask(leader, "queue_list"))["tasks"]
    assert [task["payload"] for task in tasks] == ["kept"]


@pytest.mark.release
async def test_a_change_of_a_deposed_leader_that_its_successor_has_is_acknowledged(
    cluster: Cluster,
) -> None:
    """The answer was lost, not the entry: the waiting client still gets the outcome."""
    cluster.disks["n2"].stall()
    cluster.disks["n3"].stall()
    call = cluster.begin("n1", "queue_push", payload="kept")
    await trio.sleep(0.05)
    cluster.isolate("n1")
    cluster.disks["n2"].release()
    cluster.disks["n3"].release()
    await cluster.new_leader("n1")
    assert not call.over
    cluster.heal()
    await cluster.until(lambda: call.over)
    assert call.result is not None
    assert call.result["task"]["payload"] == "kept"


async def transfer_to_a_lagging_node(cluster: Cluster) -> None:
    """Make n2 lag just after it was found caught up, so that the transfer has to wait for it."""
    cluster.disks["n2"].stall()
    await cluster.push("n1", "before")
    raft = cluster.up["n1"].raft
    await cluster.up["n1"].node.replica.ask(lambda now: raft.transfer(now, "n2"))


async def test_changes_are_held_during_a_transfer(cluster: Cluster) -> None:
    """A push during the transfer is not lost."""
    await transfer_to_a_lagging_node(cluster)
    held = cluster.begin("n1", "queue_push", payload="held")
    await trio.sleep(0.5)
    assert not held.over
    await cluster.until(lambda: held.over)  # n2 did not catch up in time.
    assert held.result is not None
    assert cluster.leader == "n1"


async def test_held_changes_go_to_the_new_leader_by_its_name(cluster: Cluster) -> None:
    await transfer_to_a_lagging_node(cluster)
    held = cluster.begin("n1", "queue_push", payload="held", request_id="r")
    cluster.disks["n2"].release()
    await cluster.until(lambda: held.over)
    assert isinstance(held.error, NotLeader | NoLeader)
    assert held.error.changed is False
    await cluster.new_leader("n1")
    await cluster.push("n2", "held", request_id="r")
    tasks = (await cluster.ask("n2", "queue_list"))["tasks"]
    assert [task["payload"] for task in tasks] == ["before", "held"]


async def test_reads_after_a_leader_change_show_all_that_was_acknowledged(cluster: Cluster) -> None:
    for number in range(10):
        await cluster.push("n1", number)
    cluster.crash("n1")
    await cluster.until(lambda: cluster.leader)
    assert cluster.leader is not None  # Its first entry may not be committed yet.
    tasks = (await cluster.ask(cluster.leader, "queue_list"))["tasks"]
    assert [task["payload"] for task in tasks] == list(range(10))


@pytest.mark.release
async def test_a_partitioned_leader_does_not_answer_from_its_old_state(
    cluster: Cluster,
) -> None:
    """That holds even while it believes that it leads and its lease runs."""
    cluster.isolate("n1")
    reads = [cluster.begin("n1", "queue_list") for _ in range(3)]
    leader = await cluster.new_leader("n1")
    await cluster.push(leader, "new")
    assert all(isinstance(read.error, NoLeader | NotLeader | NoQuorum) for read in reads)
    local = await cluster.ask("n1", "queue_list", consistency="local")
    assert (local["tasks"], local["consistency"]) == ([], "local")


async def test_without_a_leader_no_change_and_no_read(cluster: Cluster) -> None:
    cluster.crash("n2")
    cluster.crash("n3")
    await cluster.until(lambda: cluster.up["n1"].raft.leader is None)
    for action in ({"action": "queue_push", "payload": 1}, {"action": "queue_list"}):
        with pytest.raises(NoLeader) as refused:
            await cluster.ask("n1", **action)
        assert refused.value.changed is False
    shown = await cluster.ask("n1", "members")
    assert "own view" in shown["note"]


async def test_many_changes_at_once_are_each_applied_once(cluster: Cluster) -> None:
    calls = [
        cluster.begin(f"n{1 + i % 3}", "queue_push", payload=i, forward=True) for i in range(30)
    ]
    await cluster.until(lambda: all(call.over for call in calls))
    assert all(call.result for call in calls)
    tasks = (await cluster.ask("n1", "queue_list"))["tasks"]
    assert sorted(task["payload"] for task in tasks) == list(range(30))
