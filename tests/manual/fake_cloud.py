"""A mock of the two Hetzner Cloud services that docs/cloud-and-bgp.md uses, and of a webhook.

    python -I fake_cloud.py DIRECTORY

DIRECTORY/holder has the id of the server that holds the floating IP. A server's id is the last
number of its address. Webhook calls are appended to DIRECTORY/alerts.
"""

from __future__ import annotations

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

INSTANCE_ID = "/hetzner/v1/metadata/instance-id"
ADDRESS = "/v1/floating_ips/4711"
WEBHOOK = "/hooks/nefia"
TOKEN = "secret"


class Cloud(BaseHTTPRequestHandler):
    holder, alerts = (Path(sys.argv[-1], name) for name in ("holder", "alerts"))

    def do_GET(self) -> None:
        if self.path == INSTANCE_ID:
            self._answer(200, self.client_address[0].rpartition(".")[2])
        elif self._authorize(ADDRESS):
            server = int(self.holder.read_text())
            self._answer(200, json.dumps({"floating_ip": {"id": 4711, "server": server}}))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == WEBHOOK:
            with self.alerts.open("ab") as alerts:
                alerts.write(body + b"\n")
            self._answer(200, "{}")
        elif self._authorize(f"{ADDRESS}/actions/assign"):
            self.holder.write_text(str(json.loads(body)["server"]))
            self._answer(201, json.dumps({"action": {"status": "running"}}))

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
