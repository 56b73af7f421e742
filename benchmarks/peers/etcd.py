"""An etcd cluster, and a minimal client of its gRPC API.

Python's gRPC library takes seven times the CPU of this client, and would distort the measurement.
So this module builds the HTTP/2 frames (RFC 9113) itself. Each call is a HEADERS and a DATA frame.
gRPC answers with a DATA frame only if the call succeeded.
"""

import json
import shutil
import socket
import struct
import subprocess
import urllib.request
from collections import deque
from pathlib import Path
from typing import Any

from benchmarks.peers.processes import HOST, Servers
from nefia.base.errors import Internal, NefiaError
from nefia.cli.bench.load import Exchange
from tests.processes import free_ports

PROGRAM = "etcd"
HEARTBEAT_MS = 100
ELECTION_MS = 1000
"""Both are etcd's defaults."""
HTTP_SECONDS = 2.0

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 0x1, 0x1, 0x4
INITIAL_WINDOW_SIZE = 4
DEFAULT_WINDOW_BYTES = 65_535
MAX_WINDOW_BYTES = 2**31 - 1
FRAME_HEADER_BYTES = 9
MAX_PAYLOAD_BYTES = 16_000
"""With this limit, a request fits into one frame of the default size, and into the window."""


def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", kind, flags, stream) + body


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a header without indexing (RFC 7541 6.2.2), so that all requests have equal bytes."""
    return b"\x00" + bytes([len(name)]) + name + bytes([len(value)]) + value


def varint(value: int) -> bytes:
    """Encode a protobuf varint."""
    low, rest = value & 0x7F, value >> 7
    return bytes([low | 0x80]) + varint(rest) if rest else bytes([low])


def put_request(key: bytes, value: bytes) -> bytes:
    """Encode an `etcdserverpb.PutRequest` with fields 1 and 2 as a gRPC message."""
    message = b"\x0a" + varint(len(key)) + key + b"\x12" + varint(len(value)) + value
    return b"\x00" + struct.pack(">I", len(message)) + message


class Puts:
    """An `Exchange` of KV.Put calls, one stream each, with the flow control of HTTP/2."""

    def __init__(self, authority: str, payload_bytes: int) -> None:
        assert payload_bytes <= MAX_PAYLOAD_BYTES
        self.error: NefiaError | None = None
        self.refused = 0
        self._headers = b"".join(
            literal(name, value)
            for name, value in (
                (b":method", b"POST"),
                (b":scheme", b"http"),
                (b":path", b"/etcdserverpb.KV/Put"),
                (b":authority", authority.encode()),
                (b"content-type", b"application/grpc"),
                (b"te", b"trailers"),
            )
        )
        self._value = b"x" * payload_bytes
        self._received = bytearray()
        self._window_bytes = DEFAULT_WINDOW_BYTES
        self._answered: set[int] = set()
        """The streams that have received DATA but no trailers yet."""
        self._waiting: deque[tuple[int, bytes]] = deque()
        """The requests that do not fit into the window yet, each with its size and its bytes."""
        settings = struct.pack(">HI", INITIAL_WINDOW_SIZE, MAX_WINDOW_BYTES)
        room = struct.pack(">I", MAX_WINDOW_BYTES - DEFAULT_WINDOW_BYTES)
        self._control = [
            PREFACE,
            frame(SETTINGS, 0, 0, settings),
            frame(WINDOW_UPDATE, 0, 0, room),
        ]

    def request(self, number: int) -> bytes:
        stream = 2 * number + 1
        body = put_request(b"%08x" % number, self._value)
        call = frame(HEADERS, END_HEADERS, stream, self._headers)
        self._waiting.append((len(body), call + frame(DATA, END_STREAM, stream, body)))
        return b""

    def owed(self) -> bytes:
        ready, self._control = self._control, []
        while self._waiting and self._waiting[0][0] <= self._window_bytes:
            taken_bytes, request = self._waiting.popleft()
            self._window_bytes -= taken_bytes
            ready.append(request)
        return b"".join(ready)

    def feed(self, data: bytes) -> list[int]:
        received = self._received
        received += data
        done: list[int] = []
        at = 0
        while len(received) >= at + FRAME_HEADER_BYTES:
            end = at + FRAME_HEADER_BYTES + int.from_bytes(received[at : at + 3], "big")
            if len(received) < end:
                break
            kind, flags, stream = struct.unpack_from(">BBI", received, at + 3)
            if kind == DATA:
                done.append(stream // 2)
                self._answered.add(stream)
            elif kind == HEADERS:
                if flags & END_STREAM:
                    self._end(stream)
            else:
                body = bytes(received[at + FRAME_HEADER_BYTES : end])
                self._control_frame(kind, flags, stream, body)
            at = end
        del received[:at]
        return done

    def _end(self, stream: int) -> None:
        """Handle a stream's trailers. Without an earlier DATA frame, the call has failed."""
        if stream in self._answered:
            self._answered.remove(stream)
        else:
            self._refuse(f"etcd refused call {stream // 2}")

    def _refuse(self, what: str) -> None:
        self.refused += 1
        self.error = self.error or Internal(what)

    def _control_frame(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        """Handle a connection-level frame."""
        if kind == WINDOW_UPDATE and stream == 0:
            self._window_bytes += int.from_bytes(body, "big")
        elif kind in (SETTINGS, PING) and not flags & ACK:
            self._control.append(frame(kind, ACK, 0, body if kind == PING else b""))
        elif kind in (RESET, GOAWAY):
            self._refuse(f"etcd broke off: {body!r}")


def peer_tls_options(directory: Path) -> list[str]:
    """Return the options for mTLS between the nodes, which share one self-signed certificate."""
    certificate, key = directory / "cert.pem", directory / "key.pem"
    request = ["openssl", "req", "-x509", "-noenc", "-subj", "/CN=etcd"]
    request += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    request += ["-addext", f"subjectAltName=IP:{HOST}"]
    subprocess.run([*request, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    return [
        f"--peer-cert-file={certificate}",
        f"--peer-key-file={key}",
        f"--peer-trusted-ca-file={certificate}",
        "--peer-client-cert-auth",
    ]


class EtcdCluster(Servers):
    """Debian's etcd with its default timing, every node in a directory of its own.

    `tls` covers the nodes' connections only, because nefia's clients use none either. With
    `via_follower`, the load goes to a follower.
    """

    @staticmethod
    def missing() -> str:
        """Return the command that installs etcd, or "" if it is installed."""
        return "" if shutil.which(PROGRAM) else "apt-get install etcd-server"

    def __init__(
        self, directory: Path, nodes: int = 3, *, tls: bool = False, via_follower: bool = False
    ) -> None:
        self._via_follower = via_follower
        scheme, tls_options = ("https", peer_tls_options(directory)) if tls else ("http", [])
        ports = free_ports(2 * nodes)
        self._clients = [f"{HOST}:{port}" for port in ports[:nodes]]
        peers = [f"{scheme}://{HOST}:{port}" for port in ports[nodes:]]
        everyone = ",".join(f"n{number}={url}" for number, url in enumerate(peers))
        super().__init__(
            directory,
            [
                [
                    PROGRAM,
                    f"--name=n{number}",
                    f"--data-dir={directory / f'n{number}'}",
                    f"--listen-peer-urls={peers[number]}",
                    f"--initial-advertise-peer-urls={peers[number]}",
                    f"--listen-client-urls=http://{client}",
                    f"--advertise-client-urls=http://{client}",
                    f"--initial-cluster={everyone}",
                    f"--heartbeat-interval={HEARTBEAT_MS}",
                    f"--election-timeout={ELECTION_MS}",
                    "--logger=zap",
                    "--log-level=warn",
                    *tls_options,
                ]
                for number, client in enumerate(self._clients)
            ],
        )

    @property
    def changes(self) -> int:
        """The number of changes that the leader has applied."""
        return int(self._status(self.leader)["header"]["revision"])

    def connect(self, payload_bytes: int) -> tuple[socket.socket, Exchange]:
        leader = self.leader
        node = next(each for each in self._clients if (each != leader) == self._via_follower)
        host, _, port = node.rpartition(":")
        connection = socket.create_connection((host, int(port)))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection, Puts(node, payload_bytes)

    def find_leader(self) -> str | None:
        """Return the client address of the leader, once all nodes agree on it."""
        statuses = {client: self._status(client) for client in self._clients}
        for client, status in statuses.items():
            own = status.get("header", {}).get("member_id")
            if own and all(other.get("leader") == own for other in statuses.values()):
                return client
        return None

    @staticmethod
    def _status(client: str) -> dict[str, Any]:
        url = f"http://{client}/v3/maintenance/status"
        try:
            with urllib.request.urlopen(url, b"{}", timeout=HTTP_SECONDS) as answer:
                return dict(json.load(answer))
        except OSError:
            return {}
