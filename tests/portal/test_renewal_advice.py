"""The real ACME client reads a CA's renewal information (RFC 9773). Debian's pebble has none."""

import json
import math
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from nefia.config.schema.portal import AcmeConfig
from nefia.portal.acme_client import AcmeClient
from tests.services.reactor.certificates import certified

CA_TIME = datetime(2001, 1, 1, tzinfo=UTC)
"""Far from this machine's, which must not count."""


class Ca(BaseHTTPRequestHandler):
    def do_GET(self):
        window = self.server.window
        if self.path == "/dir":
            url = f"http://127.0.0.1:{self.server.server_port}"
            body = {"newNonce": f"{url}/nonce"} | ({"renewalInfo": f"{url}/ari"} if window else {})
        else:
            start, end = ((CA_TIME + timedelta(seconds=it)).isoformat() for it in window)
            body = {"suggestedWindow": {"start": start, "end": end}}
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Date", format_datetime(CA_TIME, usegmt=True))
        self.send_header("Retry-After", "7200")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.mark.parametrize("window", [(-200, -100), (5000, 6000), None])
def test_the_moment_lies_in_the_window_by_the_cas_clock(tmp_path, monkeypatch, window):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    files = certified(tmp_path)
    with HTTPServer(("127.0.0.1", 0), Ca) as ca:
        ca.window = window
        threading.Thread(target=ca.serve_forever, args=(0.01,)).start()
        config = AcmeConfig(directory=f"http://127.0.0.1:{ca.server_port}/dir")
        try:
            with closing(AcmeClient(config, files.context, "localhost")) as client:
                left = client.seconds_until_renewal(files.key.read_text() + files.cert.read_text())
        finally:
            ca.shutdown()
    earliest, latest = window or (math.inf, math.inf)
    assert earliest <= left <= latest
    assert client.pause_seconds == 7200
