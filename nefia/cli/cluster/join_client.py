"""The new machine's side of the exchange that `nefia.tls.invitation` describes."""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeAlias

from nefia.base.errors import (
    NefiaError,
    PeerUnreachable,
    TLSFailed,
)
from nefia.base.text import format_address, parse_address, printable

if TYPE_CHECKING:
    from nefia.tls.invitation import Token
    from nefia.tls.openssl import ec


Answer: TypeAlias = dict[str, Any]
"""What the inviting member hands over; see `Inviter._hand_over`."""
MAX_TOLD_CHARACTERS = 1000


class Line:
    """A connection that is bounded in time as a whole, and in the bytes of each line."""

    def __init__(self, tls: ssl.SSLSocket, seconds: float) -> None:
        self._tls = tls
        self._deadline = time.monotonic() + seconds

    def send(self, message: dict[str, str]) -> None:
        self._tls.sendall(json.dumps(message).encode() + b"\n")

    def receive(self, most_bytes: int) -> Answer:
        """Raises OSError and ValueError for what is no answer."""
        received = bytearray()
        while not received.endswith(b"\n"):
            self._tls.settimeout(max(0.001, self._deadline - time.monotonic()))
            data = self._tls.recv(64 * 1024)
            received += data
            if not data or len(received) > most_bytes:
                raise ValueError("no whole answer came")
        answer = json.loads(received)
        if not isinstance(answer, dict) or not isinstance(answer.get("error", {}), dict):
            raise ValueError("it is no answer")
        if "error" in answer:
            # It may come from anyone: nothing of it may steer a terminal.
            told = {
                name: "".join(filter(str.isprintable, str(text)))[:MAX_TOLD_CHARACTERS]
                for name, text in answer["error"].items()
                if name in ("code", "message", "hint")
            }
            raise NefiaError.from_json(told | {"changed": False})
        return answer


@contextmanager
def _reached(address: str) -> Iterator[ssl.SSLSocket]:
    """Raises PeerUnreachable. Who is there is for `require_authority` to find out."""
    from nefia.tls.invitation import EXCHANGE_SECONDS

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
            hint="an invitation is good for an hour, and for one machine: run nefia cluster invite "
            "again if it is over",
        ) from None
    except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        why = printable(getattr(error, "strerror", None) or str(error))
        raise PeerUnreachable(
            f"{address} does not answer as a member that invites: {why}",
            hint="look at the address and at the firewall, and run the line again",
        ) from None


def ask(
    address: str, token: Token, key: ec.EllipticCurvePrivateKey, own_address: str | None
) -> tuple[Answer, str]:
    """What the member hands over, and the address under which this machine is known to it."""
    from nefia.tls.invitation import (
        EXCHANGE_SECONDS,
        JOIN,
        MAX_ANSWER_BYTES,
        MAX_GREETING_BYTES,
        WELCOME,
        ask_for_certificate,
        is_proved,
        prove,
        require_authority,
        require_version,
    )

    request = ask_for_certificate(key)
    with _reached(address) as tls:
        talk = Line(tls, EXCHANGE_SECONDS)
        greeting = talk.receive(MAX_GREETING_BYTES)
        leaf = tls.getpeercert(binary_form=True) or b""
        require_authority(token, leaf, [str(pem).encode() for pem in greeting["presented"]])
        require_version(greeting)
        if own_address is None:
            own_address = format_address(tls.getsockname()[0], int(greeting["port"]))
        said = (leaf, request, own_address.encode())
        proof = prove(token.secret, JOIN, *said)
        talk.send({"request": request.decode(), "address": own_address, "proof": proof})
        answer = talk.receive(MAX_ANSWER_BYTES)
        text = str(answer["answer"]).encode()
        if not is_proved(answer["proof"], token.secret, WELCOME, *said, text):
            raise TLSFailed("who answers there does not know the token; nothing of it was used")
        handed: Answer = json.loads(text)
        return handed, own_address
