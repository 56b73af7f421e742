"""The renewal connection, over which a member with an expired certificate can ask for a new one.

It goes to the Raft port and carries one question and its answer. `tls.network` recognizes it by its
ALPN protocol and hands it to `serve`, so Raft never sees a byte of it. The dates of the
certificates are ignored, but each side still proves a key that the CA has certified.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated

import msgspec
from attrs import frozen
from msgspec import Meta, Struct

from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError, PeerUnreachable
from nefia.base.streams import tls_failure
from nefia.net.call import decode_error, encode_error
from nefia.net.channel import Channel, Disconnected, FrameKind
from nefia.state.codec import Malformed
from nefia.tls.certificates import Description
from nefia.tls.network import TlsNetwork
from nefia.tls.openssl import x509
from nefia.tls.stream import TlsStream

MAX_QUESTION_BYTES = 256
MAX_ANSWER_BYTES = 64 * 1024
MAX_UNIX_SECONDS = 2**37
"""It is far enough below the largest date to add any lifetime."""


class Question(Struct):
    wants_certificate: bool = False
    """Asks for a successor of the certificate that this connection has presented."""


class Answer(Struct):
    utc_s: Annotated[int, Meta(ge=0, le=MAX_UNIX_SECONDS)]
    """The time of the machine's own clock."""
    keys: dict[str, str]
    """The newest key of each member."""
    ca_key_at: str
    """The address of a member with the CA key, or "" if none is known."""
    certificate: str = ""
    """The successor in PEM, if it was asked for."""


@frozen
class Answered:
    peer: Description
    """The certificate of whoever has answered."""
    answer: Answer


Respond = Callable[[x509.Certificate, Question], Awaitable[Answer]]
"""Takes the asker's certificate and its question. Raises NefiaError to refuse."""


async def ask(
    network: TlsNetwork, clock: NodeClock, address: str, question: Question, seconds: float
) -> Answered:
    """Ask the member at `address` one question.

    Raises that member's error, PeerUnreachable, and the errors of `TlsNetwork.dial_for_renewal`.
    """
    try:
        with clock.deadline_scope(clock.now() + seconds):
            stream = await network.dial_for_renewal(address)
            channel = Channel(stream, clock, MAX_ANSWER_BYTES)
            try:
                await channel.send(FrameKind.REQUEST, msgspec.json.encode(question))
                frame = await channel.receive_one()
            finally:
                await channel.close()
            if frame.kind is not FrameKind.ANSWER:
                raise decode_error(frame.body)
            return Answered(stream.peer, _decode(frame.body, Answer))
    except (OSError, Disconnected, Malformed) as error:
        raise PeerUnreachable(f"{address}: {tls_failure(error) or error}") from None
    raise PeerUnreachable(f"{address} did not answer within {seconds:.0f} s")


async def serve(clock: NodeClock, respond: Respond, stream: TlsStream) -> None:
    """Answer one question. The limits on unfinished handshakes bound these connections too."""
    channel = Channel(stream, clock, MAX_QUESTION_BYTES)
    with suppress(Disconnected, Malformed):
        question = _decode((await channel.receive_one()).body, Question)
        try:
            answer = await respond(stream.chain[0], question)
        except NefiaError as error:
            await channel.send(FrameKind.GOODBYE, encode_error(error))
        else:
            await channel.send(FrameKind.ANSWER, msgspec.json.encode(answer))


def _decode[T](body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except ValueError, msgspec.MsgspecError, RecursionError:
        raise Malformed("it does not speak the protocol of renewals") from None
