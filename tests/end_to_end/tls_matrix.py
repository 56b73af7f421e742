"""Tabulates how a real daemon treats each kind of certificate and TLS failure, on both sides.

    python -m tests.end_to_end.tls_matrix   # rewrites fixtures/tls-matrix.md

One daemon leads a cluster of its own. A stranger that uses the standard library's TLS connects to
it with each certificate, or waits for the daemon to connect. The stranger accepts anything, so
every refusal is the daemon's.
"""

import re
import socket
import ssl
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from attrs import frozen

from nefia.net.channel import FrameKind, FrameReader, header
from nefia.net.handshake import PROBE, Hello, Welcome, decode, encode
from nefia.state.codec import Malformed
from tests import ROOT
from tests.lab.cluster import new_cluster
from tests.lab.daemon import Daemon
from tests.tls.certificates import RECIPES, bake, write
from tests.waiting import LIMIT_SECONDS, until

DOCUMENT = ROOT / "fixtures/tls-matrix.md"
SECONDS = 10.0
CERTIFICATES = tuple(RECIPES)
OTHERS = ("no certificate", "TLS 1.2", "plaintext")


@frozen
class Row:
    """`stranger` names the peer's certificate. `log` is the daemon's log line, from the event
    on.
    """

    stranger: str
    side: str
    accepted: bool
    log: str


def node_of(stranger: str) -> str:
    """Give each stranger its own id, so that its log lines can be told apart."""
    return "node-" + stranger.replace(" ", "-")


def context_of(stranger: str, directory: Path, *, server: bool) -> ssl.SSLContext | None:
    """Return the stranger's TLS context, or None for plaintext."""
    if stranger == "plaintext":
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if stranger == "TLS 1.2":
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    if stranger != "no certificate":
        recipe = stranger if stranger in RECIPES else "both"
        files = write(directory / node_of(stranger), bake(recipe, node_of(stranger)))
        context.load_cert_chain(files.cert, files.key)
    return context


def wrapped(raw: socket.socket, context: ssl.SSLContext | None, *, server: bool) -> socket.socket:
    raw.settimeout(SECONDS)
    return raw if context is None else context.wrap_socket(raw, server_side=server)


def one_handshake(connection: socket.socket) -> object:
    """Return the first frame that arrives, decoded. Raises OSError."""
    reader = FrameReader(1 << 20)
    while (frame := reader.next()) is None:
        data = connection.recv(4096)
        if not data:
            raise ConnectionError("closed")
        reader.feed(data)
    return decode(frame.body)


def send(connection: socket.socket, message: Hello | Welcome) -> None:
    body = encode(message)
    connection.sendall(header(FrameKind.HANDSHAKE, body) + body)


def inbound(daemon: Daemon, stranger: str, directory: Path) -> Row:
    """The stranger dials the daemon."""
    host, port = daemon.address.rsplit(":", 1)
    context = context_of(stranger, directory, server=False)
    hello = Hello(
        purpose=PROBE,
        node_id=node_of(stranger),
        instance_id="i",
        cluster_id="",
        incarnation="x",
    )
    accepted = False
    with socket.create_connection((host, int(port)), SECONDS) as raw:
        own_port = raw.getsockname()[1]
        with suppress(OSError), wrapped(raw, context, server=False) as connection:
            send(connection, hello)
            accepted = isinstance(one_handshake(connection), Welcome)
    if accepted:
        return Row(stranger, "accepting", True, "")
    line = until(lambda: log_line(daemon, rf"remote=127\.0\.0\.1:{own_port}\b"), f"{stranger}: log")
    return Row(stranger, "accepting", False, line)


@contextmanager
def waiting(stranger: str, directory: Path, cluster_id: str) -> Iterator[str]:
    """Run a stranger that accepts connections, and yield its address."""
    context = context_of(stranger, directory, server=True)
    listener = socket.create_server(("127.0.0.1", 0))
    held = []

    def serve() -> None:
        while True:
            try:
                raw, _ = listener.accept()
            except OSError:
                return
            held.append(raw)
            with suppress(OSError, Malformed):
                connection = wrapped(raw, context, server=True)
                held.append(connection)
                one_handshake(connection)
                send(
                    connection,
                    Welcome(
                        node_id=node_of(stranger),
                        instance_id=f"data of {stranger}",
                        cluster_id=cluster_id,
                        incarnation="x",
                    ),
                )
                continue
            raw.close()

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
    finally:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join()
        for connection in held:
            connection.close()


def outbound(daemon: Daemon, stranger: str, directory: Path) -> Row:
    """The daemon dials the stranger, which was added as a member without a preflight check."""
    node = node_of(stranger)
    cluster_id = daemon.status()["cluster_id"]
    with waiting(stranger, directory, cluster_id) as address:
        daemon.call("add_peer", id=node, addr=address, wait=False, preflight=False)
        line = until(
            lambda: log_line(daemon, rf"event=peer_(connected|unreachable) peer={node} "),
            f"{stranger}: log",
        )
        # A removal first asks the stranger for the CA key, and waits some seconds in vain.
        remove = partial(daemon.ask, "remove_peer", LIMIT_SECONDS, id=node, force=True)
        until(remove, f"{node} is removed")
    accepted = "event=peer_connected" in line
    return Row(stranger, "dialling", accepted, "" if accepted else line.replace(address, "HOST"))


def log_line(daemon: Daemon, pattern: str) -> str:
    """Return the first log line with `pattern`, from its event on and without the varying ports."""
    for line in daemon.log_text.splitlines():
        if re.search(pattern, line):
            fields = line[line.index("event=") :].partition(" message=")[0]
            return re.sub(r"127\.0\.0\.1:\d+", "HOST", fields)
    return ""


def measure(directory: Path) -> list[Row]:
    with new_cluster(directory, 1, tls=True) as cluster:
        [daemon] = cluster.form().daemons
        strangers = (*CERTIFICATES, *OTHERS)
        rows = [inbound(daemon, stranger, directory) for stranger in strangers]
        rows += [
            outbound(daemon, stranger, directory)
            for stranger in strangers
            if stranger != "no certificate"  # TLS 1.3 has no server without a certificate.
        ]
        assert daemon.status()["is_leader"]
        assert daemon.status()["term"] == 2, "nobody has disturbed it"
    return rows


def rendered(rows: list[Row]) -> str:
    lines = ["| the other side has | it dials this node | this node dials it |", "|---|---|---|"]
    for stranger in dict.fromkeys(row.stranger for row in rows):
        by_side = {row.side: row for row in rows if row.stranger == stranger}
        cells = [_cell(by_side.get(side)) for side in ("accepting", "dialling")]
        lines.append(f"| {stranger} | {cells[0]} | {cells[1]} |")
    return "\n".join(lines) + "\n"


def _cell(row: Row | None) -> str:
    if row is None:
        return "-"
    return "accepted" if row.accepted else f"`{row.log}`"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="nefia-") as name:
        DOCUMENT.write_text(rendered(measure(Path(name))))
