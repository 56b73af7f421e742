"""A small OpenID Connect provider on loopback, whose answers a test can change."""

import functools
import json
import secrets
import ssl
import threading
import time
from base64 import b64decode, urlsafe_b64encode
from collections import Counter
from contextlib import ExitStack, suppress
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlsplit

import jwt

from nefia.tls.openssl import ec, ed25519, rsa
from tests.opened import Opened

CLIENT, SECRET = "nefia", "a secret: 100% +unusual"
DISCOVERY = "/.well-known/openid-configuration"
Answer = tuple[int, Any]


@functools.cache
def private_key(name: str) -> Any:
    """A name that begins with RS, PS, ES or Ed says which kind of key it is."""
    match name[:2]:
        case "ES":
            return ec.generate_private_key(ec.SECP256R1())
        case "Ed":
            return ed25519.Ed25519PrivateKey.generate()
    return rsa.generate_private_key(65537, 1024 if "short" in name else 2048)


def public_key(name: str, **more: str) -> dict[str, Any]:
    algorithm = jwt.get_algorithm_by_name(name.split()[0])
    return algorithm.to_jwk(private_key(name).public_key(), as_dict=True) | {"kid": name} | more


class FakeProvider(Opened):
    """`claims` change the ID token, and None removes one. `answers` replace a path's answer."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self.signer = "RS256"
        self.keys = [public_key(self.signer)]
        self.secret: str | None = SECRET
        self.claims: dict[str, Any] = {"preferred_username": "anna", "groups": ["staff"]}
        self.userinfo: dict[str, Any] = {"sub": "subject-1"}
        self.discovery: dict[str, Any] = {}
        self.answers: dict[str, Answer] = {}
        self.asked: Counter[str] = Counter()
        self.issued: list[str] = []
        """Every code and token, none of which may be logged."""
        self.refresh_token = "first-token"
        """The only one that works."""
        self.refreshes: list[dict[str, str]] = []
        """The form of each refresh."""
        self.awake = threading.Event()
        self.awake.set()
        self._requests: dict[str, dict[str, str]] = {}

    def open(self, stack: ExitStack) -> None:
        self._server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _Handler))
        self._server.provider = self
        if self._tls:
            self._server.socket = self._tls.wrap_socket(self._server.socket, server_side=True)
        self.issuer = f"{'https' if self._tls else 'http'}://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.005,)).start()
        stack.callback(self.stop)

    def stop(self) -> None:
        self.awake.set()
        self._server.shutdown()
        self._server.server_close()

    def authorize(self, url: str) -> dict[str, str]:
        """Sign in as a browser would, and return the query that it is sent back with."""
        request = dict(parse_qsl(urlsplit(url).query))
        assert url.startswith(f"{self.issuer}/authorize?")
        assert (request["response_type"], request["code_challenge_method"]) == ("code", "S256")
        assert request["client_id"] == CLIENT
        code = self._issue(secrets.token_urlsafe())
        self._requests[code] = request
        return {"code": code, "state": request["state"], "iss": self.issuer}

    def sign(self, claims: dict[str, Any]) -> str:
        key = jwt.Key.load(private_key(self.signer), self.signer.split()[0])
        return jwt.PyJWS().encode(json.dumps(claims).encode(), key, headers={"kid": self.signer})

    def answer(self, path: str, authorization: str, form: dict[str, str]) -> Answer:
        self.asked[path] += 1
        self.awake.wait()
        if path in self.answers:
            return self.answers[path]
        match path:
            case "/keys":
                return 200, {"keys": self.keys}
            case "/token":
                return self._token(authorization, form)
            case "/userinfo" if authorization.removeprefix("Bearer ") in self.issued:
                return 200, self.userinfo
        endpoints = {
            "issuer": self.issuer,
            "authorization_endpoint": f"{self.issuer}/authorize?tenant=1",
            "token_endpoint": f"{self.issuer}/token",
            "userinfo_endpoint": f"{self.issuer}/userinfo",
            "jwks_uri": f"{self.issuer}/keys",
        }
        return (200, endpoints | self.discovery) if path == DISCOVERY else (404, {})

    def _token(self, authorization: str, form: dict[str, str]) -> Answer:
        client = form.get("client_id"), form.get("client_secret")
        if self.secret and "token_endpoint_auth_methods_supported" not in self.discovery:
            pair = b64decode(authorization.removeprefix("Basic ")).decode()
            client = tuple(map(unquote_plus, pair.split(":")))
        if client != (CLIENT, self.secret):
            return 401, {"error": "invalid_client"}
        if form["grant_type"] == "refresh_token":
            self.refreshes.append(form)
            if form["refresh_token"] != self.refresh_token:
                return 400, {"error": "invalid_grant", "error_description": form["refresh_token"]}
            return self._tokens(None)
        request = self._requests.pop(form["code"], {})
        challenge = urlsafe_b64encode(sha256(form["code_verifier"].encode()).digest()).decode()
        expected = request.get("code_challenge"), request.get("redirect_uri")
        if (challenge.rstrip("="), form["redirect_uri"]) != expected:
            return 400, {"error": "invalid_grant", "error_description": form["code"]}
        return self._tokens(request["nonce"])

    def _tokens(self, nonce: str | None) -> Answer:
        self.refresh_token = self._issue(secrets.token_urlsafe())
        now = int(time.time())
        claims = {"iss": self.issuer, "sub": "subject-1", "aud": CLIENT, "iat": now}
        claims |= {"exp": now + 300, "nonce": nonce} | self.claims
        token = self.sign({name: value for name, value in claims.items() if value is not None})
        return 200, {
            "refresh_token": self.refresh_token,
            "id_token": self._issue(token),
            "access_token": self._issue(secrets.token_urlsafe()),
        }

    def _issue(self, secret: str) -> str:
        self.issued.append(secret)
        return secret


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"] or 0)).decode()))
        status, value = self.server.provider.answer(
            self.path, self.headers["Authorization"] or "", form
        )
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Location", "/keys")
            self.end_headers()
            self.wfile.write(value if isinstance(value, bytes) else json.dumps(value).encode())

    do_POST = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass
