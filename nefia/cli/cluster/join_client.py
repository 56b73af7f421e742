"""The new machine's side of the exchange that `nefia.tls.invitation` describes."""

import json
import os
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

lazy from msgspec.structs import replace

from nefia.base.errors import NefiaError, PeerUnreachable, TLSFailed
from nefia.base.text import format_address, parse_address, printable
lazy from nefia.config.files.body import Body
lazy from nefia.config.files.places import failing_as
lazy from nefia.provisioning.join_answer import JoinAnswer
lazy from nefia.tls.invitation import (
    ANSWER_SECONDS,
    BODY_SECONDS,
    EXCHANGE_SECONDS,
    JOIN,
    MAX_ANSWER_BYTES,
    MAX_GREETING_BYTES,
    WELCOME,
    Greeting,
    Token,
    ask_for_certificate,
    is_proved,
    prove,
    require_ca,
    require_version,
)
lazy from nefia.tls.openssl import ec

MAX_ERROR_CHARACTERS = 1000


class Line:
    """Exchanges JSON lines, with one deadline for all of them and a size limit for each."""

    def __init__(self, tls: ssl.SSLSocket, seconds: float) -> None:
        self._tls = tls
        self._deadline = time.monotonic() + seconds

    def send(self, message: dict[str, str]) -> None:
        self._tls.sendall(json.dumps(message).encode() + b"\n")

    def allow(self, seconds: float) -> None:
        self._deadline += seconds

    def receive_body(self, body: Body, spool: Path) -> None:
        """Write the body to a new, private file. Raises Permission, OSError and ValueError."""
        self.allow(BODY_SECONDS)
        self.send({"send": "body"})
        with failing_as(spool, "written"):
            spool.unlink(missing_ok=True)
            spool.touch(0o600, exist_ok=False)
        left_bytes = body.size
        with spool.open("wb", buffering=0) as file:
            while left_bytes > 0 and (data := self._receive_some()):
                left_bytes -= len(data)
                with failing_as(spool, "written"):
                    file.write(data)
        if not body.is_at(spool):
            raise ValueError("the services' files are incomplete, or were changed meanwhile")

    def _receive_some(self) -> bytes:
        self._tls.settimeout(max(0.001, self._deadline - time.monotonic()))
        return self._tls.recv(64 * 1024)

    def receive(self, most_bytes: int) -> dict[str, Any]:
        """Return the next object. Raises OSError or ValueError, or the member's NefiaError."""
        received = bytearray()
        while not received.endswith(b"\n"):
            data = self._receive_some()
            received += data
            if not data or len(received) > most_bytes:
                raise ValueError("the answer is incomplete")
        answer = json.loads(received)
        if not isinstance(answer, dict) or not isinstance(answer.get("error", {}), dict):
            raise ValueError("the answer is malformed")
        if "error" in answer:
            # The sender is not authenticated yet, so its text must not control the terminal.
            fields = {
                name: "".join(filter(str.isprintable, str(text)))[:MAX_ERROR_CHARACTERS]
                for name, text in answer["error"].items()
                if name in ("code", "message", "hint")
            }
            raise NefiaError.from_json(fields | {"changed": False})
        return answer


@contextmanager
def _connect(address: str) -> Iterator[ssl.SSLSocket]:
    """Connect without verifying the server, which the caller must do. Raises PeerUnreachable."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            socket.create_connection(parse_address(address), EXCHANGE_SECONDS) as connection,
            context.wrap_socket(connection) as tls,
        ):
            yield tls
    except ConnectionRefusedError:
        raise PeerUnreachable(
            f"{address}: nothing listens there",
            hint="an invitation is valid for one hour and one machine; if it has expired, "
            "or the CA was replaced, run nefia cluster invite again",
        ) from None
    except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        why = printable(getattr(error, "strerror", None) or str(error))
        raise PeerUnreachable(
            f"{address} does not answer like an inviting member: {why}",
            hint="check the address and the firewall, and run the command again",
        ) from None


def ask(
    address: str,
    token: Token,
    key: ec.EllipticCurvePrivateKey,
    own_address: str | None,
    spool: Path | None = None,
) -> tuple[JoinAnswer, str]:
    """Run the exchange. Return the member's answer, and the address of this machine that it got.

    The contents of large `files:` go to the file `spool`, from which the answer reads them.
    """
    request = ask_for_certificate(key)
    with _connect(address) as tls:
        exchange = Line(tls, EXCHANGE_SECONDS)
        greeting = cast(Greeting, exchange.receive(MAX_GREETING_BYTES))
        leaf = tls.getpeercert(binary_form=True) or b""
        require_ca(token, leaf, [str(pem).encode() for pem in greeting["presented"]])
        require_version(greeting)
        if own_address is None:
            own_address = format_address(tls.getsockname()[0], int(greeting["port"]))
        transcript = (leaf, request, own_address.encode())
        proof = prove(token.secret, JOIN, *transcript)
        question = {"request": request.decode(), "address": own_address, "proof": proof}
        if spool and greeting.get("sends_body"):
            question["takes_body"] = "yes"
            exchange.allow(ANSWER_SECONDS)
        exchange.send(question)
        answer = exchange.receive(MAX_ANSWER_BYTES)
        text = str(answer["answer"]).encode()
        if not is_proved(answer["proof"], token.secret, WELCOME, *transcript, text):
            raise TLSFailed(
                "the server could not prove that it knows the token, so its answer was ignored"
            )
        joined = JoinAnswer.decode(text)
        if spool and (body := joined.body()):
            exchange.receive_body(body, spool)
            joined = replace(joined, file_sets=body.sets_at(os.path.realpath(spool)))
        return joined, own_address
