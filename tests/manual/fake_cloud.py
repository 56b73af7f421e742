"""A mock of the two Hetzner Cloud services in docs/guides/cloud-and-bgp.md, and of a webhook.

    python -I fake_cloud.py DIRECTORY

DIRECTORY/holder has the id of the server that holds the floating IP. A server's id is the last
number of its address. Webhook calls are appended to DIRECTORY/alerts. While DIRECTORY/fault exists,
it has a path's beginning and what requests for it get: an HTTP status, or a key of `BROKEN`. Those
requests are appended to DIRECTORY/failed.
"""

import json
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

INSTANCE_ID = "/hetzner/v1/metadata/instance-id"
ADDRESS = "/v1/floating_ips/4711"
WEBHOOK = "/hooks/nefia"
TOKEN = "secret"
BROKEN = {
    "close": b"",
    "garbage": b"SSH-2.0\r\n",
    "html": b"HTTP/1.0 200 OK\r\n\r\n<h1>Maintenance</h1>",
    "empty": b"HTTP/1.0 200 OK\r\n\r\n{}",
    "truncated": b"HTTP/1.0 200 OK\r\nContent-Length: 99\r\n\r\n{",
    "hang": b"",
    "trickle": b"HTTP/1.0 200 OK\r\n\r\n",
}
"""What each fault sends. After that, `hang` and `trickle` last as long as the file does."""


class Cloud(BaseHTTPRequestHandler):
    holder, alerts, fault, failed = (
        Path(sys.argv[-1], name) for name in ("holder", "alerts", "fault", "failed")
    )

    def do_GET(self) -> None:
        if self._fail():
            return
        if self.path == INSTANCE_ID:
            self._answer(200, self.client_address[0].rpartition(".")[2])
        elif self._authorize(ADDRESS):
            server = int(self.holder.read_text())
            self._answer(200, json.dumps({"floating_ip": {"id": 4711, "server": server}}))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self._fail():
            return
        if self.path == WEBHOOK:
            with self.alerts.open("ab") as alerts:
                alerts.write(body + b"\n")
            self._answer(200, "{}")
        elif self._authorize(f"{ADDRESS}/actions/assign"):
            self.holder.write_text(str(json.loads(body)["server"]))
            self._answer(201, json.dumps({"action": {"status": "running"}}))

    def _fail(self) -> bool:
        """Act out the fault, if there is one for this path, and return whether there is."""
        try:
            prefix, fault = self.fault.read_text().split()
        except FileNotFoundError, ValueError:
            return False
        if not self.path.startswith(prefix):
            return False
        with self.failed.open("a") as failed:
            failed.write(f"{self.path}\n")
        if fault.isdecimal():
            self._answer(int(fault), "{}")
            return True
        with suppress(OSError):
            self.wfile.write(BROKEN[fault])
            while fault in ("hang", "trickle") and self.fault.exists():
                self.wfile.write(b" " if fault == "trickle" else b"")
                time.sleep(0.05)
        return True

    def _authorize(self, path: str) -> bool:
        if self.headers["Authorization"] != f"Bearer {TOKEN}":
            self._answer(401, "{}")
        elif self.path != path:
            self._answer(404, "{}")
        else:
            return True
        return False

    def _answer(self, status: int, body: str) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body.encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("", 80), Cloud).serve_forever()
