"""Client connections to the admin server of a node in a `Cluster`.

`Cluster.ask` calls the dispatcher directly, so the node never sees such a client leave.
"""

import json
from functools import partial
from typing import Any, Self

import trio

from nefia.admin import server
from tests.node.cluster import Cluster, Process


class Connection:
    """A connection that carries one request. It is closed at the end of a `with` block."""

    def __init__(self, cluster: Cluster, name: str, action: str, **params: Any) -> None:
        process = cluster.up[name]
        self._end = _ServerEnd(process, json.dumps({"action": action, **params}).encode() + b"\n")
        if not process.requeues:
            process.requeues = True
            cluster.nursery.start_soon(cluster.run_in, process, process.requeuer.run)
        cluster.nursery.start_soon(self._serve, cluster, process)

    async def _serve(self, cluster: Cluster, process: Process) -> None:
        actions, clients = process.actions, server._Clients(process.requeuer.add)
        serve = partial(
            server.serve_connection, self._end, actions.handle, actions.propose, clients
        )
        await cluster.run_in(process, serve)
        self._end.readable.set()

    async def readable(self) -> None:
        """Wait until the answer has come or the node has died, and read nothing."""
        await self._end.readable.wait()

    async def answer(self) -> dict[str, Any] | None:
        """Return the answer, or None if the node has died."""
        await self.readable()
        self._end.was_read = True
        return json.loads(self._end.sent) if self._end.sent else None

    def close(self) -> None:
        self._end.closed.set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _ServerEnd(trio.abc.Stream):
    """Like a Unix socket, it is reset if the client closes without reading."""

    def __init__(self, process: Process, request: bytes) -> None:
        self.sent = b""
        self.was_read = False
        self.readable = trio.Event()
        self.closed = trio.Event()
        self._process = process
        self._request = request

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        data, self._request = self._request, b""
        if not data:
            await self.closed.wait()
        await self._process.runs()
        if not (data or self.was_read):
            raise trio.BrokenResourceError
        return data

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._process.runs()
        self.sent += data
        self.readable.set()

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()
