"""A claimed task is requeued if its client leaves before it has read the answer."""

import json
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from nefia.admin.actions.dispatcher import Dispatcher
from nefia.admin.actions.requeue import TRIES, ClaimRequeuer, with_delivery
from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, Reply
from nefia.admin.server import _Clients, serve_admin, serve_connection
from nefia.base.errors import NoLeader, OutcomeUnknown
from nefia.base.fairness import YieldBudget
from nefia.node import node as node_module
from tests.admin.perfect_node import Node
from tests.waiting import eventually

TASK = {"task": {"id": "1", "token": 1}}
CLAIM = b'{"action":"queue_claim","worker":"w","request_id":"r"}\n'
WAITING = b'{"action":"queue_claim","worker":"w","wait":"1h"}\n'


class ClaimServer:
    """Serves claims on a real socket. Waiting claims are answered once there is `stock`."""

    def __init__(self) -> None:
        self.unread: list[str] = []
        self.asked: list[str] = []
        self.stock = trio.Event()

    def __call__(self, request: AdminRequest, reply: Reply) -> Callable[[], Awaitable[None]] | None:
        self.asked.append(request.request_id)
        if request.action == "queue_claim" and request.wait_ms:
            return partial(self._wait, reply)
        reply(TASK)
        return None

    async def _wait(self, reply: Reply) -> None:
        await self.stock.wait()
        reply(TASK)

    def note(self, claim: AdminRequest) -> None:
        self.unread.append(claim.request_id)

    async def client(self, nursery: trio.Nursery, path: Path) -> trio.SocketStream:
        async def serve(task_status: trio.TaskStatus[Any]) -> None:
            await serve_admin(path, self, unread=self.note, task_status=task_status)

        await nursery.start(serve)
        return await trio.open_unix_socket(path)


@pytest.fixture
async def shop() -> ClaimServer:
    return ClaimServer()


@pytest.mark.parametrize("claim", [CLAIM, WAITING])
async def test_an_unread_answer_is_detected(
    shop: ClaimServer, tmp_path: Path, nursery: trio.Nursery, claim: bytes
) -> None:
    client = await shop.client(nursery, tmp_path / "s")
    await client.send_all(claim)
    shop.stock.set()
    await trio.lowlevel.wait_readable(client.socket)
    await client.aclose()
    await eventually(lambda: shop.unread)
    assert shop.unread == shop.asked
    assert shop.unread[0], "a claim that waits has a request id, if only of the node's own"


async def test_an_answer_that_was_read_is_not_requeued(
    shop: ClaimServer, tmp_path: Path, nursery: trio.Nursery
) -> None:
    client = await shop.client(nursery, tmp_path / "s")
    await client.send_all(CLAIM)
    assert json.loads(await client.receive_some())["result"] == TASK
    await client.aclose()
    await wait_all_tasks_blocked()
    assert shop.unread == []


async def test_an_answer_followed_by_another_is_not_requeued(
    shop: ClaimServer, tmp_path: Path, nursery: trio.Nursery
) -> None:
    """The client may have read the first of the two answers."""
    client = await shop.client(nursery, tmp_path / "s")
    await client.send_all(CLAIM)
    await client.receive_some()
    await client.send_all(b'{"action":"queue_cancel","id":"1"}\n')
    await trio.lowlevel.wait_readable(client.socket)
    await client.aclose()
    await wait_all_tasks_blocked()
    assert shop.unread == []


@pytest.mark.parametrize("claims", [WAITING * 3, WAITING + CLAIM])
@pytest.mark.simulated
async def test_all_claims_of_a_client_that_is_closing_are_detected(
    shop: ClaimServer,
    tmp_path: Path,
    nursery: trio.Nursery,
    monkeypatch: pytest.MonkeyPatch,
    claims: bytes,
) -> None:
    async def tasks_come_meanwhile(*_: object) -> None:
        shop.stock.set()
        await trio.sleep(0.01)

    client = await shop.client(nursery, tmp_path / "s")
    await client.send_all(claims)
    await trio.sleep(1)
    monkeypatch.setattr(YieldBudget, "spend", tasks_come_meanwhile)
    await client.aclose()
    await trio.sleep(1)
    assert sorted(shop.unread) == sorted(shop.asked) != []


@pytest.mark.parametrize(("is_sent", "unread"), [(True, []), (False, ["r"])])
async def test_an_answer_that_the_writer_holds_is_requeued_only_if_it_was_not_sent(
    shop: ClaimServer, monkeypatch: pytest.MonkeyPatch, is_sent: bool, unread: list[str]
) -> None:
    """The writer runs again only after the reader has seen the client close."""
    client, stream = map(trio.SocketStream, trio.socket.socketpair())
    began = trio.Event()

    async def send_slowly(data: bytes) -> None:
        began.set()
        if not is_sent:
            await trio.sleep_forever()
        with trio.CancelScope(shield=True):
            await stream.socket.send(data)
            await wait_all_tasks_blocked(0.05)

    monkeypatch.setattr(stream, "send_all", send_slowly)
    monkeypatch.setattr("nefia.admin.server.send_now", lambda _, data: data)
    async with trio.open_nursery() as nursery, client:
        nursery.start_soon(serve_connection, stream, shop, None, _Clients(shop.note))
        await client.send_all(CLAIM)
        await began.wait()
        if is_sent:
            assert json.loads(await client.receive_some())["result"] == TASK
    assert shop.unread == unread


EXCHANGE = (
    b'{"action":"queue_exchange","worker":"w","limit":1,"slot":"s","slot_counter":1,'
    b'"request_id":"r"}\n'
)


@pytest.mark.parametrize("claim", [CLAIM, EXCHANGE])
@pytest.mark.parametrize(
    ("error", "unread"), [(None, ["r"]), (OutcomeUnknown("lost"), ["r"]), (NoLeader("none"), [])]
)
async def test_a_claim_that_may_have_been_committed_is_requeued(
    shop: ClaimServer, claim: bytes, error: Exception | None, unread: list[str]
) -> None:
    """A worker that is stopping waits neither for a slow commit nor for the next leader."""
    began = trio.Event()

    async def commit(reply: Reply) -> None:
        if error:
            reply(error)
        began.set()
        if not error:
            await trio.sleep_forever()

    def handle(_: AdminRequest, reply: Reply) -> Callable[[], Awaitable[None]]:
        return partial(commit, reply)

    client, stream = map(trio.SocketStream, trio.socket.socketpair())
    async with trio.open_nursery() as nursery, client:
        nursery.start_soon(serve_connection, stream, handle, None, _Clients(shop.note))
        await client.send_all(claim)
        await began.wait()
    assert shop.unread == unread


def delivered(line: bytes) -> AdminRequest:
    request = parse_request(line)
    assert isinstance(request, AdminRequest)
    return with_delivery(request)


def test_each_sending_of_a_claim_is_another_delivery() -> None:
    assert "" != delivered(CLAIM).delivery != delivered(CLAIM).delivery


async def test_a_release_is_retried(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    asked: list[dict[str, Any]] = []

    async def answer(line: bytes) -> bytes:
        asked.append(json.loads(line))
        return json.dumps({"ok": len(asked) == TRIES - 1, "error": {"code": "no_leader"}}).encode()

    returns = ClaimRequeuer(answer)
    nursery.start_soon(returns.run)
    returns.add(claim := delivered(CLAIM))
    await trio.sleep(60)
    await wait_all_tasks_blocked()
    release = {"action": "queue_release", "claim": "r", "delivery": claim.delivery, "forward": True}
    assert asked == [release] * (TRIES - 1)


WAITS_IN = {"its change": "change", "the queue": "wait", "the leader": "forward"}


@pytest.mark.parametrize(
    ("where", "requeued"), [("its change", ["r"]), ("the queue", []), ("the leader", ["r"])]
)
async def test_a_cancelled_claim_may_hold_a_task_unless_it_was_only_waiting(
    autojump_clock: trio.testing.MockClock,
    node: Node,
    monkeypatch: pytest.MonkeyPatch,
    where: str,
    requeued: list[str],
) -> None:
    async def forever(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(
        node,
        {"its change": "change", "the queue": "wait", "the leader": "forward"}[where],
        forever,
    )
    node.leads = where != "the leader"
    told: list[AdminRequest] = []
    actions = Dispatcher(
        cast("node_module.Node", node), SessionLifetimes(1, 1), requeue=told.append
    )
    line = b'{"action":"queue_claim","worker":"w","wait":"1h","request_id":"r","forward":true}'
    request = parse_request(line)
    assert isinstance(request, AdminRequest)
    with trio.move_on_after(1):
        await actions(request)
    assert [claim.request_id for claim in told] == requeued
