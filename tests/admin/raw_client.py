"""An admin server on a real socket, and a client that sends it raw lines."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
import trio.testing

from nefia.admin.protocol import AdminRequest, Handler, Reply
from nefia.admin.server import serve_admin, serve_connection
from nefia.base.errors import NotFound


def echo(request: AdminRequest, reply: Reply) -> None:
    """Answer at once, or fail as the id says."""
    match request.params.id:
        case "absent":
            reply(NotFound("no such task"))
        case "bug":
            raise ZeroDivisionError
        case task_id:
            reply({"action": request.action, "id": task_id})


def line(action: str = "queue_cancel", **fields: Any) -> bytes:
    return json.dumps({"action": action, **fields}).encode() + b"\n"


class Client:
    """One end of a connection, with answers as dictionaries."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self._received = b""

    async def send(self, *lines: bytes) -> None:
        await self.stream.send_all(b"".join(lines))

    async def answer(self) -> dict[str, Any]:
        while b"\n" not in self._received:
            data = await self.stream.receive_some(1 << 20)
            if not data:
                raise EOFError
            self._received += data
        head, self._received = self._received.split(b"\n", 1)
        answer: dict[str, Any] = json.loads(head)
        return answer


@asynccontextmanager
async def connected(handler: Handler) -> AsyncIterator[Client]:
    mine, theirs = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_connection, theirs, handler)
        yield Client(mine)
        await mine.aclose()


@asynccontextmanager
async def serving(path: Path, handler: Handler = echo, **options: Any) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:

        async def serve(task_status: trio.TaskStatus[Any]) -> None:
            await serve_admin(path, handler, task_status=task_status, **options)

        await nursery.start(serve)
        yield
        nursery.cancel_scope.cancel()
