"""A cluster of a Raft library, whose nodes this project wraps in a minimal protocol of lines."""

import json
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.peers.processes import HOST, Servers
from nefia.base.errors import Internal, NefiaError
from nefia.cli.bench.load import Exchange
from tests.processes import free_ports

STATUS_SECONDS = 2.0


class Puts:
    """An `Exchange` of lines."""

    def __init__(self, payload_bytes: int) -> None:
        self.error: NefiaError | None = None
        self.refused = 0
        self._value = b" " + b"x" * payload_bytes + b"\n"
        self._begun = b""

    def request(self, number: int) -> bytes:
        return b"%d" % number + self._value

    def owed(self) -> bytes:
        return b""

    def feed(self, data: bytes) -> list[int]:
        *lines, self._begun = (self._begun + data).split(b"\n")
        return [number for number in map(self._read, lines) if number is not None]

    def _read(self, line: bytes) -> int | None:
        number, _, reason = line.partition(b" ")
        if not reason:
            return int(number)
        self.refused += 1
        self.error = self.error or Internal(f"the leader refused a change: {reason.decode()}")
        return None


class LineCluster(Servers):
    """`program` runs one node, given its addresses and its directory as options."""

    def __init__(self, directory: Path, program: Sequence[str], nodes: int = 3) -> None:
        ports = free_ports(2 * nodes)
        self._clients = ports[:nodes]
        peers = [f"{HOST}:{port}" for port in ports[nodes:]]
        super().__init__(
            directory,
            [
                [
                    *program,
                    f"--own={own}",
                    f"--others={','.join(peer for peer in peers if peer != own)}",
                    f"--port={port}",
                    f"--directory={directory / str(port)}",
                ]
                for own, port in zip(peers, self._clients, strict=True)
            ],
        )

    @property
    def changes(self) -> int:
        """The number of entries that the leader has applied."""
        return int(self._status(self.leader)["applied"])

    def connect(self, payload_bytes: int) -> tuple[socket.socket, Exchange]:
        connection = socket.create_connection((HOST, self.leader))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection, Puts(payload_bytes)

    def find_leader(self) -> int | None:
        """Return the client port of the leader, once it is ready."""
        for port in self._clients:
            status = self._status(port)
            if status.get("is_leader") and status.get("is_ready"):
                return port
        return None

    @staticmethod
    def _status(port: int) -> dict[str, Any]:
        try:
            with socket.create_connection((HOST, port), timeout=STATUS_SECONDS) as connection:
                connection.sendall(b"status\n")
                return dict(json.loads(connection.makefile("rb").readline()))
        except OSError, ValueError:
            return {}
