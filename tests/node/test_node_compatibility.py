"""Admin requests of the first release, on a simulated cluster."""

import json

import pytest

from nefia.admin.parser import parse_request
from nefia.api.parameters import MAX_CONTAINERS
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import NotLeader

pytestmark = pytest.mark.release


async def push_to_queues(cluster, names):
    for start in range(0, len(names), 1000):
        tasks = [{"payload": 0, "queue": name} for name in names[start : start + 1000]]
        await cluster.ask("n1", "queue_push", tasks=tasks)


async def test_statistics_without_a_limit_have_every_queue(cluster):
    names = [f"q{number:03}" for number in range(301)]
    await push_to_queues(cluster, names)
    for node in ("n1", "n2"):
        stats = await cluster.ask(node, "queue_stats", forward=True)
        assert (list(stats["queues"]), stats["cursor"]) == (names, None)
    page = await cluster.ask("n1", "queue_stats", limit=250)
    assert (list(page["queues"]), page["cursor"]) == (names[:250], names[249])


async def test_statistics_that_fill_a_line_go_on_at_the_cursor(cluster):
    names = [f"{number:04}" + "é" * 60 for number in range(3500)]
    await push_to_queues(cluster, names)
    first = await cluster.ask("n2", "queue_stats", forward=True)
    assert len(json.dumps(first, ensure_ascii=False).encode()) > MAX_LINE_BYTES * 0.99
    rest = await cluster.ask("n2", "queue_stats", forward=True, cursor=first["cursor"])
    assert ([*first["queues"], *rest["queues"]], rest["cursor"]) == (names, None)


async def test_a_follower_lists_its_own_services_unless_the_leaders_are_wanted(cluster):
    own = await cluster.ask("n2", "service_list")
    assert own == {"node_id": "n2", "services": [], "consistency": "local"}
    leaders = {"node_id": "n1", "services": []}
    assert await cluster.ask("n1", "service_list") == leaders
    assert await cluster.ask("n2", "service_list", forward=True) == leaders
    with pytest.raises(NotLeader):
        await cluster.ask("n2", "service_list", consistency="linearizable")


async def test_a_follower_forwards_changes_of_members_only_when_asked_to(cluster):
    with pytest.raises(NotLeader):
        await cluster.ask("n2", "remove_peer", id="n3")
    assert (await cluster.ask("n2", "remove_peer", id="n3", force=True, forward=True))["changed"]
    added = await cluster.ask("n2", "add_peer", id="n3", addr="n3:9700", forward=True)
    assert added["member"]["voter"]


@pytest.mark.parametrize(("order", "expected"), [("oldest", "aaabbb"), ("fair", "ababab")])
async def test_the_order_of_claims_across_queues(cluster, order, expected):
    await push_to_queues(cluster, "aaabbb")
    claim = {"worker": "w", "order": order, "forward": True}
    tasks = [(await cluster.ask("n1", "queue_claim", **claim))["task"] for _ in range(2)]
    tasks += (await cluster.ask("n2", "queue_claim", limit=4, wait="1s", **claim))["tasks"]
    assert "".join(task["queue"] for task in tasks) == expected


@pytest.mark.parametrize("seq", [7, "seven"])
def test_a_request_with_too_many_arrays_is_refused_under_its_seq(seq):
    payload = [{"seq": 0}, *[[]] * MAX_CONTAINERS]
    line = json.dumps({"action": "queue_push", "payload": payload, "seq": seq}).encode()
    refused = parse_request(line)
    assert (refused.seq, refused.error.code) == (seq, "too_large")
