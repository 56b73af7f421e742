"""The real ACME client reads a CA's renewal information (RFC 9773). Debian's pebble has none."""

import json
import math
import threading
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from acme import messages
from acme.client import _renewal_info_path_component
from cryptography import x509
from josepy.b64 import b64decode

from nefia.config.schema.portal import AcmeConfig
from nefia.portal.acme_client import AcmeClient, new_key
from tests.services.reactor.certificates import certified

CA_TIME = datetime(2001, 1, 1, tzinfo=UTC)
"""Far from this machine's, which must not count."""


class Ca(BaseHTTPRequestHandler):
    def do_GET(self):
        window = self.server.window
        if self.path == "/dir":
            url = f"http://127.0.0.1:{self.server.server_port}"
            body = {name: f"{url}/{name}" for name in ("newNonce", "newAccount", "newOrder")}
            body |= {"renewalInfo": f"{url}/ari"} if window else {}
        else:
            start, end = ((CA_TIME + timedelta(seconds=it)).isoformat() for it in window)
            body = {"suggestedWindow": {"start": start, "end": end}}
        self.answer(200, body)

    def do_HEAD(self):
        self.answer(200, None)

    def do_POST(self):
        signed = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        payload = json.loads(b64decode(signed["payload"]))
        if self.path == "/newOrder":
            self.server.replaced.append(payload.get("replaces"))
        if "replaces" in payload and self.server.refusal:
            status, kind = self.server.refusal
            self.answer(status, {"type": f"urn:ietf:params:acme:error:{kind}"})
        else:
            self.answer(201, {})

    def answer(self, status, body):
        self.send_response_only(status)
        self.send_header("Content-Type", f"application/{'problem+' * (status >= 400)}json")
        self.send_header("Date", format_datetime(CA_TIME, usegmt=True))
        self.send_header("Retry-After", "7200")
        self.send_header("Replay-Nonce", "AAAA")
        if status < 400:
            self.send_header("Location", self.path)
        self.end_headers()
        if body is not None:
            self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    return certified(tmp_path)


def stored(files):
    return files.key.read_text() + files.cert.read_text()


@contextmanager
def client_of(files, window, refusal=None):
    with HTTPServer(("127.0.0.1", 0), Ca) as ca:
        ca.window, ca.refusal, ca.replaced = window, refusal, []
        threading.Thread(target=ca.serve_forever, args=(0.01,)).start()
        config = AcmeConfig(directory=f"http://127.0.0.1:{ca.server_port}/dir")
        try:
            with closing(AcmeClient(config, files.context, "localhost")) as client:
                yield client, ca
        finally:
            ca.shutdown()


@pytest.mark.parametrize("window", [(-200, -100), (5000, 6000), None])
def test_the_moment_lies_in_the_window_by_the_cas_clock(files, window):
    with client_of(files, window) as (client, _):
        left = client.seconds_until_renewal(stored(files))
    earliest, latest = window or (math.inf, math.inf)
    assert earliest <= left <= latest
    assert client.pause_seconds == 7200


@pytest.mark.parametrize(
    ("window", "refusal", "named"),
    [
        ((0, 1), None, [True]),
        ((0, 1), (409, "alreadyReplaced"), [True, False]),
        ((0, 1), (403, "unauthorized"), [True, False]),
        (None, None, [False]),
    ],
)
def test_a_renewal_names_the_certificate_that_it_replaces(files, window, refusal, named):
    with client_of(files, window, refusal) as (client, ca):
        client.sign_in(new_key())
        assert client.order(stored(files)) == "/newOrder"
    name = _renewal_info_path_component(x509.load_pem_x509_certificate(files.cert.read_bytes()))
    assert ca.replaced == [name if each else None for each in named]


def test_a_rate_limit_is_not_answered_with_another_order(files):
    with client_of(files, (0, 1), (429, "rateLimited")) as (client, ca):
        client.sign_in(new_key())
        with pytest.raises(messages.Error):
            client.order(stored(files))
    assert len(ca.replaced) == 1
