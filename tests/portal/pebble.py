"""Debian's pebble, an ACME server for tests, on a host that has no way to the internet.

Clients reach it through a relay, which counts their requests, and can lose an answer or refuse.
"""

import json
import ssl
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

from tests.lab.hosts import Host
from tests.opened import Opened
from tests.services.reactor.certificates import certified
from tests.waiting import until

RELAY_PORT, PORT, MANAGEMENT_PORT = 14443, 14000, 15000
ACCOUNT, ORDER, FINALIZE = "sign-me-up", "order-plz", "finalize-order"
STEPS = (ACCOUNT, ORDER, "my-order", "authZ", "chalZ", FINALIZE, "certZ")
"""The first part of the path of each request in a renewal."""
_SETTINGS = ("PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0")


class Pebble(Opened):
    """It finds the names that it validates in the /etc/hosts of `host`."""

    def __init__(self, directory: Path, host: Host, address: str, seconds=90 * 86_400) -> None:
        self._directory, self._host, self._address, self._life = directory, host, address, seconds
        self.files = certified(directory, address)
        self.url = f"https://{address}:{RELAY_PORT}/dir"
        self.requests = Counter[str]()
        self.instead_of_answer: dict[str, Callable[[], object]] = {}
        """What happens, once, when pebble has taken this step."""
        self.retry_after = ""
        """If set, a new order is refused as by a rate limit, which pebble lacks."""

    def open(self, stack: ExitStack) -> None:
        settings = {
            "listenAddress": f"{self._address}:{PORT}",
            "managementListenAddress": f"{self._address}:{MANAGEMENT_PORT}",
            "certificate": str(self.files.cert),
            "privateKey": str(self.files.key),
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": self._life,
        }
        (config := self._directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
        argv = ("env", "-i", *_SETTINGS, "pebble", "-config", str(config))
        self._host.keep(*argv, output=self._directory / "pebble.log")
        there = stack.enter_context(ThreadPoolExecutor(1, initializer=self._host.move_thread_here))
        self.root = there.submit(until, self._root, "pebble runs", pause=0.2).result()
        relay = there.submit(ThreadingTCPServer, (self._address, RELAY_PORT), _Relay).result()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.files.cert, self.files.key)
        relay.socket = tls.wrap_socket(relay.socket, True, do_handshake_on_connect=False)
        relay.pebble, relay.daemon_threads = self, True
        there.submit(threading.Thread(target=relay.serve_forever).start).result()
        stack.callback(stack.enter_context(relay).shutdown)

    def _root(self) -> str | None:
        with suppress(ConnectionRefusedError):
            return self.ask(MANAGEMENT_PORT, "GET", "/roots/0")[2].decode()

    def ask(self, port: int, *request) -> tuple[int, list[tuple[str, str]], bytes]:
        with closing(HTTPSConnection(self._address, port, context=self.files.context)) as it:
            it.request(*request)
            answer = it.getresponse()
            return answer.status, answer.getheaders(), answer.read()


class _Relay(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        pebble, step = self.server.pebble, self.path.split("/")[1]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        pebble.requests[step] += 1
        if step == ORDER and pebble.retry_after:
            status, headers = 429, [("Retry-After", pebble.retry_after)]
            body = b'{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many"}'
        else:
            status, headers, body = pebble.ask(PORT, self.command, self.path, body, self.headers)
        if instead := pebble.instead_of_answer.pop(step, None):
            instead()
            return
        self.send_response_only(status)
        for name, value in headers:
            if name != "Transfer-Encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_HEAD = do_POST  # noqa: N815
