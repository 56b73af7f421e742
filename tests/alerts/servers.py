"""The servers that get the tests' alerts: a real mail server, and mocks of two HTTP APIs."""

import json
import ssl
import threading
import time
from contextlib import ExitStack
from email import message_from_bytes, policy
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from nefia.tls.keystore import TlsFiles
from tests.opened import Opened
from tests.processes import free_ports

PASSWORD = "correct-horse-battery"
HOOK = "xq4b7secrethooktoken1234ab"
PING = "f3a1c9d2-secret-ping"


def tls_of(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    return context


class Mail(NamedTuple):
    at: float
    subject: str
    text: str
    recipients: list[str]


class MailServer(Opened):
    """aiosmtpd, which wants a login. With `tls`, a server's context, it wants STARTTLS first."""

    def __init__(self, host: str = "127.0.0.1", tls=None, *, begins_with_tls: bool = False) -> None:
        self.mails: list[Mail] = []
        self.refusing: dict[str, int] = {}
        """The recipients and the subjects that it refuses, each with the code."""
        self._begins_with_tls = begins_with_tls
        self.host, self._tls = host, tls
        [self.port] = free_ports(1)

    def url(self, password: str = PASSWORD, host: str = "") -> str:
        scheme = "mailtos" if self._tls else "mailto"
        where = f"{host or self.host}:{self.port}"
        return f"{scheme}://nefia:{password}@{where}?from=nefia@example.org&to=admin@example.org"

    def open(self, stack: ExitStack) -> None:
        controller = Controller(
            self,
            hostname=self.host,
            port=self.port,
            server_hostname="mail.example.org",
            ready_timeout=30,
            authenticator=self._log_in,
            auth_required=True,
            auth_require_tls=bool(self._tls) and not self._begins_with_tls,
            tls_context=None if self._begins_with_tls else self._tls,
            ssl_context=self._tls if self._begins_with_tls else None,
        )
        controller.start()
        stack.callback(controller.stop)

    def _log_in(self, server, session, envelope, mechanism, login) -> AuthResult:
        return AuthResult(success=login.password == PASSWORD.encode(), handled=False)

    async def handle_RCPT(self, server, session, envelope, address, options) -> str:  # noqa: N802
        if not envelope.mail_from.endswith("@example.org"):
            return "553 Sender address rejected"
        if code := self.refusing.get(address):
            return f"{code} Recipient address rejected"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope) -> str:  # noqa: N802
        mail = message_from_bytes(envelope.content, policy=policy.default)
        if code := self.refusing.get(str(mail["Subject"])):
            return f"{code} Message rejected"
        text = mail.get_body(("plain",)).get_content().replace("\r\n", "\n")
        self.mails.append(Mail(time.monotonic(), str(mail["Subject"]), text, envelope.rcpt_tos))
        return "250 OK"


class WebServer(Opened):
    """A Mattermost with one incoming webhook, and a Healthchecks with one check.

    By Mattermost's "Incoming webhooks", a client POSTs JSON with `text` to /hooks/KEY, and gets 200
    and `ok`. Healthchecks answers a GET of /ping/ID with 200. It is also an ntfy whose topics are
    all private: that answers a POST to / with 403, and with a longer code of its own in JSON.
    """

    def __init__(self, host: str = "127.0.0.1", tls=None) -> None:
        self.posts: list[str] = []
        self.deleted_rooms: set[str] = set()
        self._tls = tls
        self.pings: list[float] = []
        self.is_broken = False
        self.host = host

    @property
    def chat_url(self) -> str:
        scheme = "mmosts" if self._tls else "mmost"
        return f"{scheme}://{self.host}:{self.port}/{HOOK}"

    @property
    def private_topic_url(self) -> str:
        return f"ntfy://{self.host}:{self.port}/{HOOK}?mode=private"

    @property
    def ping_url(self) -> str:
        scheme = "https" if self._tls else "http"
        return f"{scheme}://{self.host}:{self.port}/ping/{PING}"

    def open(self, stack: ExitStack) -> None:
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                if self.path == "/":
                    self.answer(403, b'{"code": 40301, "http": 403, "error": "forbidden"}')
                else:
                    self.answer(outer._post(self.path, self.headers["Content-Type"], body))

            def do_GET(self) -> None:
                self.answer(outer._get(self.path))

            def answer(self, status: int, body: bytes = b"") -> None:
                self.send_response(status)
                self.end_headers()
                # Many servers quote the path in an error, and so the secret.
                self.wfile.write(body or (b"ok" if status == 200 else f"no {self.path}".encode()))

            def log_message(self, *_: object) -> None:
                pass

        server = stack.enter_context(ThreadingHTTPServer((self.host, 0), Handler))
        self.port = server.server_port
        if self._tls:
            server.socket = self._tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.shutdown)

    def _post(self, path: str, content_type: str, body: bytes) -> int:
        if self.is_broken:
            return 503
        if path != f"/hooks/{HOOK}":
            return 404
        if content_type != "application/json" or not (text := json.loads(body).get("text")):
            return 400
        if json.loads(body).get("channel") in self.deleted_rooms:
            return 404
        self.posts.append(text)
        return 200

    def _get(self, path: str) -> int:
        if self.is_broken:
            return 503
        if path != f"/ping/{PING}":
            return 404
        self.pings.append(time.monotonic())
        return 200
