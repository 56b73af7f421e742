"""A real HTTP listener with canned answers."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio
import trio.testing
from msgspec import Struct

from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, encode_answer, encode_error
from nefia.api.cluster import History
from nefia.api.conditions import Conditions
from nefia.api.members import Members
from nefia.api.queue import QueuePage
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import NefiaError
from nefia.daemon.http.app import Names
from nefia.daemon.http.server import HttpListener
from tests.diagnosis.statuses import LEADING, QUEUE, RUNNING, member, peer, status
from tests.processes import free_ports

HEARD = [peer("node-2", heard_ms=40), peer("node-3", heard_ms=35)]
LEADER = status(HEARD, **LEADING)
QUEUES = QueuePage({"mail": QUEUE}, None)
MEMBERS = [member("node-1", "Leader", local=True, lag=0), member("node-2", lag=12)]

Answers = dict[str, Struct | NefiaError]
WELL: Answers = {
    "status": LEADER,
    "members": Members(members=MEMBERS, services=[RUNNING], source="node-2"),
    "queue_stats": QUEUES,
    "history": History([]),
    "conditions": Conditions([]),
}


class Canned:
    """Answers as a daemon's `_answer` does. `asked` records the requests."""

    def __init__(self, answers: Answers) -> None:
        self.answers = answers
        self.asked: list[str] = []

    async def __call__(self, line: bytes) -> bytes:
        assert len(line) < MAX_LINE_BYTES
        request = parse_request(line)
        assert isinstance(request, AdminRequest)
        self.asked.append(request.action)
        answer = self.answers[request.action]
        if isinstance(answer, NefiaError):
            return encode_error(None, answer)
        return encode_answer(None, answer)


@asynccontextmanager
async def listening(answer: Callable[[bytes], Awaitable[bytes]], *hosts: str) -> AsyncIterator[int]:
    """Run a listener, and yield its port."""
    [port] = free_ports(1)
    async with trio.open_nursery() as nursery:
        await nursery.start(HttpListener(f"127.0.0.1:{port}", answer, Names(listed=hosts)).run)
        yield port
        nursery.cancel_scope.cancel()
