"""The bytes of a call between members, for tests that play a member on a plain socket."""

import msgspec

from nefia.net.call_wire import OPENINGS, PIECE_BYTES, Opening, Piece
from nefia.net.channel import FrameKind, header


def framed(kind: FrameKind, body: bytes) -> bytes:
    return header(kind, body) + body


def call(number: int, request: bytes) -> bytes:
    """Return all that a caller sends after its handshake, on a connection for this call alone."""
    frames = [framed(FrameKind.REQUEST, OPENINGS.encode(Opening(1, 1, [], drops_large=False)))]
    for start in range(0, len(request), PIECE_BYTES):
        data = request[start : start + PIECE_BYTES]
        piece = Piece(0, [], 1, number, data, len(request) - start - len(data))
        frames.append(framed(FrameKind.PIECE, msgspec.msgpack.encode(piece)))
    return b"".join(frames)
