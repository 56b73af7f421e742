"""A follower forwards its clients' changes in batches and in order, and tells the truth."""

import json

import pytest
import trio
from msgspec import Raw

from nefia.admin.parser import parse_request
from nefia.admin.protocol import NotForwarded, encode_answer
from nefia.base.errors import InvalidArgument, NoLeader, NotLeader, OutcomeUnknown, Permission
from nefia.net import callee
from nefia.node.replication.forwarding import CHANGES, MAX_BATCH_LINES, Forwarded

pytestmark = pytest.mark.slow


def send(process, *requests):
    """Propose as the admin server does, and return the list that gets the answers."""
    lines = [
        json.dumps({"seq": seq, "forward": True} | each) + " \r"
        for seq, each in enumerate(requests)
    ]
    answers = []
    process.actions.propose([parse_request(line.encode()) for line in lines], answers.extend)
    return answers


def push(payload, **more):
    return {"action": "queue_push", "payload": payload} | more


def shown(answers):
    lines = [json.loads(encode_answer(request.seq, result)) for request, result in answers]
    return sorted(lines, key=lambda line: line["seq"])


def payloads(cluster, name, count):
    machine = cluster.up[name].machine
    return [json.loads(machine.get_task(str(n + 1)).payload) for n in range(count)]


async def test_changes_keep_their_order_and_share_entries_and_a_connection(cluster):
    await cluster.push("n2", "first", forward=True)
    cluster.net.jitter_seconds = 0.01
    dials, index = len(cluster.net.dials), cluster.up["n1"].raft.log.last_index
    sent = [f"{n}" + "x" * (n % 5 == 0) * 30_000 for n in range(2 * MAX_BATCH_LINES + 9)]
    large = send(cluster.up["n2"], *map(push, sent[:-1]))
    small = send(cluster.up["n2"], push(sent[-1]))
    await cluster.until(lambda: len(large + small) == len(sent))
    assert payloads(cluster, "n1", len(sent) + 1) == ["first", *sent]
    assert [line["result"]["task"]["payload"] for line in shown(large)] == sent[:-1]
    assert cluster.up["n1"].raft.log.last_index - index < 10
    assert len(cluster.net.dials) == dials


async def test_each_change_gets_its_own_result(cluster):
    answers = send(
        cluster.up["n2"],
        push("a", request_id="once"),
        push("a", request_id="once"),
        {"action": "queue_cancel", "id": "99"},
        push("stays", forward=False),
        push("\ud800"),
        {"action": "queue_claim", "worker": "w"},
    )
    await cluster.until(lambda: len(answers) == 6)
    first, repeated, missing, local, surrogate, claim = shown(answers)
    assert first["result"]["task"]["id"] == repeated["result"]["task"]["id"] == "1"
    assert [each["error"]["code"] for each in (missing, local)] == ["not_found", "not_leader"]
    assert surrogate["result"]["task"]["payload"] == "\ud800"
    assert claim["result"]["task"]["id"] == "1"


@pytest.mark.release
async def test_a_lost_answer_names_the_request_id_soon_after_the_next_election(cluster):
    await cluster.push("n2", 0, forward=True)
    cluster.isolate("n1")
    answers, began = (
        send(cluster.up["n2"], push(1), push(2, request_id="mine")),
        trio.current_time(),
    )
    await cluster.until(lambda: answers)
    assert trio.current_time() - began < 5
    (_, generated), (_, given) = answers
    assert (type(generated), generated.changed) == (OutcomeUnknown, "unknown")
    assert (len(generated.details["request_id"]), given.details["request_id"]) == (32, "mine")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_a_change_that_a_deposed_leader_drops_overtakes_none(
    cluster, monkeypatch, is_overtaken
):
    old, settles = cluster.up["n1"], []
    with monkeypatch.context() as patch:
        patch.setattr(old.node.replica, "propose", lambda _, settle, __: settles.append(settle))
        dropped = send(old, push("dropped"))
    await cluster.ask("n1", "transfer_leader", to="n2")
    await cluster.until(lambda: old.raft.leader_id == "n2")
    if is_overtaken:
        send(old, push("later"))
    settles[0]([(0, NotLeader("dropped"))])
    await cluster.until(lambda: dropped)
    await trio.sleep(0.1)
    assert type(dropped[0][1]) is (NotForwarded if is_overtaken else Raw)
    assert payloads(cluster, "n2", 1) == ["later" if is_overtaken else "dropped"]


async def test_a_follower_passes_no_batch_on(cluster):
    line = json.dumps(push(1, forward=True)).encode()
    answer = await cluster.up["n2"].node.calls.ask("n3", CHANGES, Forwarded("", [line]), 1)
    assert json.loads(answer)["error"]["code"] == "not_leader"


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("line", "error"),
    [
        (b"{", InvalidArgument),
        (b'{"action": "snapshot"}', Permission),
        (b'{"action": "remove_peer", "id": "n3", "force": true}', Permission),
    ],
)
async def test_a_batch_with_anything_but_changes_is_refused_whole(cluster, line, error):
    lines, index = [json.dumps(push(1)).encode(), line], cluster.up["n1"].raft.log.last_index
    with pytest.raises(error):
        await cluster.up["n2"].node.calls.ask("n1", CHANGES, Forwarded("", lines), 1)
    assert cluster.up["n1"].raft.log.last_index == index


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"\n\n",
        b'{"ok":true,"result":7}\n',
        b'{"ok":true,"result":{"a":"\xff"}}\n',
        b'{"ok":false,"error":{"hint":[]},\n',
        b'{"ok":true,"result":{"a":%b}}\n' % (b"[" * 999_999 + b"]" * 999_999),
    ],
    ids=range(6),
)
async def test_a_lying_leader_gives_an_unknown_outcome(cluster, answer):
    cluster.up["n1"].node.calls.serve(CHANGES, lambda peer, changes: answer)
    answers = send(cluster.up["n2"], push(1))
    await cluster.until(lambda: answers)
    assert shown(answers)[0]["error"]["code"] == "timeout"


@pytest.mark.release
async def test_large_answers_to_small_changes_fit_their_batches(cluster):
    await cluster.push("n1", "x" * 262_000)
    token = (await cluster.ask("n1", "queue_claim", worker="w"))["task"]["token"]
    extend = {"action": "queue_extend", "id": "1", "token": token, "lease": "5m"}
    answers = send(cluster.up["n2"], *[extend] * MAX_BATCH_LINES)
    await cluster.until(lambda: len(answers) == MAX_BATCH_LINES)
    assert {type(result) for _, result in answers} == {Raw}


@pytest.mark.release
@pytest.mark.parametrize("named", [False, True])
async def test_claims_whose_answers_find_no_room_return_their_tasks(cluster, monkeypatch, named):
    monkeypatch.setattr(callee, "MAX_HELD_BYTES", 1_000_000)
    for _ in range(8):
        await cluster.push("n1", "x" * 200_000)
    follower = cluster.up["n2"]
    cluster.nursery.start_soon(cluster.run_in, follower, follower.requeuer.run)
    claim = {"action": "queue_claim", "worker": "w", "lease": "5m"}
    claims = [claim | ({"request_id": f"r{n}"} if named else {}) for n in range(8)]
    batches = [send(follower, each) for each in claims]
    await trio.sleep(2)
    answers = [answer for batch in batches for answer in batch]
    got = [line["result"]["task"]["id"] for line in shown(answers) if line["ok"]]
    assert 0 < len(got) < len(answers) == 8
    # The admin server reports these as unread, which test_admin_requeue.py shows.
    for request, result in answers:
        if isinstance(result, OutcomeUnknown):
            follower.requeuer.add(request)
    await trio.sleep(2)
    for task in (cluster.up["n1"].machine.get_task(str(n + 1)) for n in range(8)):
        assert (task.state, task.attempt) == (("leased", 1) if task.id in got else ("pending", 0))


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("way", ["batch", "alone"])
async def test_the_next_leader_sends_no_client_to_itself(cluster, monkeypatch, way):
    old, follower = cluster.up["n1"], cluster.up["n2"]
    refusal = NotLeader("the leader is n2", leader_id="n2", leader_addr="n2:9700")
    monkeypatch.setattr(
        old.node.replica,
        "propose",
        lambda changes, settle, *_: settle([(n, refusal) for n in range(len(changes))]),
    )
    if way == "alone":
        with pytest.raises(NoLeader, match="moved to this node"):
            await cluster.push("n2", 1, forward=True)
    else:
        answers = send(follower, push(1))
        await cluster.until(lambda: answers)
        assert (type(answers[0][1]), answers[0][1].changed) == (NoLeader, False)
