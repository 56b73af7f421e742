"""Work that one client can make long, or many at once, is spread over rounds of the event loop."""

import json
from typing import Any

import pytest
import trio
import trio.testing

from nefia.admin import server
from nefia.admin.actions.cluster import STATUSES_PER_ROUND
from nefia.admin.actions.context import READS_PER_ROUND
from nefia.admin.actions.dispatcher import Dispatcher
from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, Handler, Reply
from nefia.admin.server import MAX_WAITING_PER_CONNECTION, WAITS_PER_ROUND, serve_connection
from nefia.api.queue import MAX_PAGE_QUEUES
from tests.admin.perfect_node import Node, ask
from tests.rounds import Rounds, counted_rounds

pytestmark = pytest.mark.slow

MANY = 40
STATUS = b'{"action":"status"}\n'


@pytest.fixture
def node() -> Node:
    return Node()


async def all_at_once(node: Node, action: str, **params: Any) -> None:
    actions = Dispatcher(node, SessionLifetimes(1, 1))  # type: ignore[arg-type]
    request = parse_request(json.dumps({"action": action, **params}).encode())
    assert isinstance(request, AdminRequest)
    async with trio.open_nursery() as nursery:
        for _ in range(MANY):
            nursery.start_soon(actions, request)


@pytest.mark.parametrize(
    ("action", "made_by"),
    [
        ("queue_list", "list_tasks"),
        ("session_list", "list_sessions"),
        ("queue_stats", "queue_stats"),
        ("history", "history"),
    ],
)
@pytest.mark.parametrize("consistency", ["local", "linearizable"])
async def test_answers_to_reads_are_made_in_turns(
    node: Node, action: str, made_by: str, consistency: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with counted_rounds() as rounds:
        _note_calls(monkeypatch, node.state, made_by, rounds)
        await all_at_once(node, action, consistency=consistency)
    assert rounds.done.total() == MANY
    assert rounds.most <= READS_PER_ROUND


async def test_looks_have_turns_of_their_own(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with counted_rounds() as rounds:
        _note_calls(monkeypatch, node, "status", rounds)
        await all_at_once(node, "status")
    assert rounds.done.total() == MANY
    assert rounds.most <= STATUSES_PER_ROUND


def _note_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, rounds: Rounds) -> None:
    genuine = getattr(owner, name)

    def noted(*args: Any, **params: Any) -> Any:
        rounds.note()
        return genuine(*args, **params)

    monkeypatch.setattr(owner, name, noted)


async def test_stats_of_many_queues_come_in_pages(node: Node) -> None:
    names = [f"q{number:04}" for number in range(2 * MAX_PAGE_QUEUES)]
    await ask(node, "queue_push", tasks=[{"payload": 1, "queue": name} for name in names])
    found: list[str] = []
    cursor = ""
    while cursor is not None:
        page = await ask(node, "queue_stats", cursor=cursor, limit=MAX_PAGE_QUEUES)
        assert len(page["queues"]) <= MAX_PAGE_QUEUES
        found += page["queues"]
        cursor = page["cursor"]
    assert found == names
    last = await ask(node, "queue_stats", cursor=names[-2], limit=1)
    assert (list(last["queues"]), last["cursor"]) == ([names[-1]], None)


async def test_claims_that_wait_are_bounded_and_begin_in_turns(
    mock_clock: trio.testing.MockClock,
) -> None:
    """Each claim is a task of the loop, and all end together with their client."""
    ended: list[None] = []
    with counted_rounds() as rounds:

        def handler(_: AdminRequest, __: Reply) -> Any:
            async def wait() -> None:
                rounds.note()
                try:
                    await trio.sleep_forever()
                finally:
                    ended.append(None)

            return wait

        here, there = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_connection, there, handler)
            claim = b'{"action":"queue_claim","worker":"w","wait":"1h"}\n'
            await here.send_all(claim * (MAX_WAITING_PER_CONNECTION + 1))
            refused = json.loads(await here.receive_some())
            assert refused["error"]["code"] == "overloaded"
            await trio.testing.wait_all_tasks_blocked()
            assert rounds.done.total() == MAX_WAITING_PER_CONNECTION
            assert rounds.most <= WAITS_PER_ROUND
            nursery.cancel_scope.cancel()
    assert len(ended) == MAX_WAITING_PER_CONNECTION


async def flooded(handler: Handler, clients: int, data: bytes) -> int:
    """Send this from many clients at once, and return how many are still served afterwards."""
    shared = server._Clients()
    async with trio.open_nursery() as nursery:
        pairs = [trio.testing.memory_stream_pair() for _ in range(clients)]
        for here, _ in pairs:
            await here.send_all(data)
        for _, there in pairs:
            nursery.start_soon(serve_connection, there, handler, None, shared)
        await trio.testing.wait_all_tasks_blocked()
        served = len(shared.all)
        nursery.cancel_scope.cancel()
    assert shared.request_bytes == 0
    return served


@pytest.mark.parametrize(
    ("line", "count", "cost_bytes"),
    [
        (b"\n", 50, server.BAD_LINE_COST_BYTES),
        (STATUS, 100, server.LINE_COST_BYTES),
        (STATUS.rjust(server.READ_CHUNK_BYTES + 1), 1, server.READ_CHUNK_BYTES),
    ],
    ids=["bad", "short", "long"],
)
async def test_lines_of_many_clients_are_parsed_in_turns(
    mock_clock: trio.testing.MockClock,
    line: bytes,
    count: int,
    cost_bytes: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with counted_rounds() as rounds:
        _note_calls(monkeypatch, server, "parse_request", rounds)
        await flooded(lambda _, reply: reply({}), MANY, line * count)
    assert rounds.done.total() == MANY * count
    assert rounds.most <= 2 * server.ROUND_BYTES // cost_bytes + 2


@pytest.mark.parametrize(
    ("line", "clients", "most"),
    [(STATUS.rjust(100_000), 1, 10), (STATUS, 1, 128), (STATUS, 20, 256 + 20)],
    ids=["long", "short", "of all"],
)
async def test_unanswered_requests_are_bounded_in_bytes(
    mock_clock: trio.testing.MockClock,
    line: bytes,
    clients: int,
    most: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "MAX_ASKED_BYTES", 1 << 20)
    monkeypatch.setattr(server, "MAX_ASKED_BYTES_OF_ALL", 2 << 20)
    taken: list[AdminRequest] = []

    def never(request: AdminRequest, _: Reply) -> Any:
        taken.append(request)
        return trio.sleep_forever

    await flooded(never, clients, line * 200)
    assert clients <= len(taken) <= most


async def test_unfinished_lines_are_bounded_together(
    mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_UNSENT_BYTES_OF_ALL", 10_000)
    assert await flooded(lambda _, __: None, MANY, b"x" * 1000) == 10
