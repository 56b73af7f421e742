"""A webhook for the Reactor. It checks signatures with the code from docs/guides/reactor.md."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.lab.cluster import Cluster
from tests.manual.pages import program
from tests.processes import free_ports
from tests.waiting import LIMIT_SECONDS

SECRET = "the-secret-that-signs-0123456789"
AUTHORIZATION = "Bearer the-secret-of-a-header"
SECRET_PATH = "/the-secret-of-a-url"


class Receiver:
    """A webhook. It is down outside `listening`, and hangs unless `answers` is set.

    `heard` maps the id of each correctly signed event to the event and its first arrival.
    """

    def __init__(self) -> None:
        [self.port] = free_ports(1)
        self.heard: dict[str, tuple[dict[str, Any], float]] = {}
        self.answers = threading.Event()
        self.answers.set()
        documented: dict[str, Any] = {}
        exec(program("docs/guides/reactor.md", "signature.py"), documented)
        self.is_signed = documented["is_signed"]

    def alert(self, workdir: Path) -> dict[str, Any]:
        """Return the action that posts to this webhook."""
        files = {"secret_file": SECRET, "headers_file": f"Authorization: {AUTHORIZATION}"}
        for name, text in files.items():
            (workdir / name).touch(mode=0o600)
            (workdir / name).write_text(f"{text}\n")
        url = f"http://127.0.0.1:{self.port}{SECRET_PATH}"
        return {"action": "alert", "webhook": url} | {name: name for name in files}

    def of_type(self, name: str) -> list[tuple[dict[str, Any], float]]:
        return [each for each in list(self.heard.values()) if each[0]["type"] == f"nefia.{name}"]

    def take(self, headers: Any, body: bytes) -> int:
        """Handle a request, and return the HTTP status."""
        if not self.answers.is_set():
            self.answers.wait(LIMIT_SECONDS)
            return 503
        if headers["Authorization"] != AUTHORIZATION or not self.is_signed(SECRET, headers, body):
            return 401
        event = json.loads(body)["event"]
        self.heard.setdefault(event["id"], (event, time.time()))
        return 204

    @contextmanager
    def listening(self) -> Iterator[None]:
        take = self.take

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                with suppress(OSError):  # The sender has given up, or was killed.
                    body = self.rfile.read(int(self.headers["Content-Length"]))
                    self.send_response(take(self.headers, body))
                    self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", self.port), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield
            finally:
                self.answers.set()
                server.shutdown()


def assert_no_secret_is_kept(cluster: Cluster) -> None:
    for daemon in cluster.daemons:
        for path in filter(Path.is_file, (daemon.log, *daemon.state_dir.rglob("*"))):
            assert b"the-secret" not in path.read_bytes(), path
