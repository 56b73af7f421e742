"""Reconnecting clients for the daemons on this machine, for `bench`, `drill` and `dev`."""

import time
from collections.abc import Callable, Iterable
from typing import Any

from attrs import define

from nefia.api.action import Request
from nefia.api.cluster import GetStatus
from nefia.api.members import Member
from nefia.api.sockets import SOCKET_NAME
from nefia.api.status import Status
from nefia.base.errors import NefiaError
from nefia.cli.processes import listeners_at, unix_sockets_of
from nefia.client.admin_client import AdminClient

STATUS_SECONDS = 1.0
"""The timeout for asking a healthy daemon about itself."""


@define
class NodeClient:
    """A client for one node's admin socket, which reconnects after an error.

    It is not thread-safe: give each thread a `copy`.
    """

    node_id: str
    path: str
    pid: int | None
    """The daemon's process id, or None if it is unknown."""
    _client: AdminClient | None = None

    def ask(self, action: str, timeout: float, **params: Any) -> dict[str, Any]:
        """Call an admin action and return its result. Raises NefiaError."""
        try:
            self._client = self._client or AdminClient(self.path)
            return self._client.call(action, timeout=timeout, **params)
        except NefiaError:
            self.close()
            raise

    def call[R](self, request: Request[R], timeout: float, **options: object) -> R:
        """Return the result of a request. Raises NefiaError."""
        return request.result_of(self.ask(request.action, timeout, **request.params(), **options))

    def status(self, timeout: float) -> Status | None:
        """Return the node's status, or None if it does not answer."""
        try:
            return self.call(GetStatus(), timeout)
        except NefiaError:
            return None

    def copy(self) -> NodeClient:
        return NodeClient(self.node_id, self.path, self.pid)

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None


def find_clients(
    own: NodeClient, cluster_id: str | None, members: Iterable[Member]
) -> list[NodeClient]:
    """Return `own`, then a client for each other member whose daemon is accessible here."""
    others = {member.id: member.address for member in members if not member.local}
    clients = [own]
    for node_id, pid in listeners_at(others).items():
        for path in unix_sockets_of(pid):
            client = NodeClient(node_id, path, pid)
            if path.endswith(f"/{SOCKET_NAME}") and _is_node(client, node_id, cluster_id):
                clients.append(client)
    return clients


def _is_node(client: NodeClient, node_id: str, cluster_id: str | None) -> bool:
    status = client.status(STATUS_SECONDS)
    return status is not None and status.node_id == node_id and status.cluster_id == cluster_id


def poll_until(condition: Callable[[], bool], seconds: float, pause_seconds: float) -> bool:
    """Return whether `condition` becomes true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(pause_seconds)
    return True
