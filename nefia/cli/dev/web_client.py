"""A client of the demo's web service, which measures how long the service is down."""

import select
import socket
import time

from attrs import define

ANSWER_SECONDS = 0.25
MAX_RESPONSE_BYTES = 4096


@define
class WebClient:
    """Keeps one idle connection open, so that `select` reports the moment the service ends."""

    port: int
    node_id: str | None = None
    """The node that answered last."""
    connection: socket.socket | None = None
    """None while the service is down."""
    down_since: float | None = None
    """When the last outage began, on the monotonic clock. None before the first."""

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/"

    def notice_outage(self, leader_died_at: float | None) -> None:
        """Record an outage if the connection has closed. It counts from the leader's death."""
        if self.connection and select.select([self.connection], [], [], 0)[0]:
            self.down_since = leader_died_at or time.monotonic()
            self.close()

    def connect(self) -> bool:
        """Send one request, and return whether the service answered it."""
        self.connection = socket.socket()
        self.connection.settimeout(ANSWER_SECONDS)
        try:
            self.connection.connect(("127.0.0.1", self.port))
            self.connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            response = self.connection.recv(MAX_RESPONSE_BYTES).decode(errors="replace")
        except OSError:
            response = ""
        if node_id := response.partition("\r\n\r\nHello from ")[2].strip():
            self.node_id = node_id
        else:
            self.close()
        return bool(node_id)

    def close(self) -> None:
        if self.connection:
            self.connection.close()
            self.connection = None
