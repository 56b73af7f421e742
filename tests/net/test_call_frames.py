"""The bytes of a connection for calls. Members of other versions rely on them."""

from types import SimpleNamespace

from nefia.base.errors import NotFound
from nefia.net.call import encode_error
from nefia.net.call_wire import OPENINGS, Ending, Opening, Piece, Wire, _encode
from nefia.net.channel import Frame, FrameKind
from tests import ROOT

FIXTURE = ROOT / "fixtures/wire/calls.txt"
PIECES = (
    Piece(0, [], 1, 17, b"whole", 0),
    Piece(0, [], 2, 17, b"two ", 6),
    Piece(0, [], 2, 17, b"pieces", 0),
    Piece(0, [], 1, Ending.ANSWER, b"an ", 6),
    Piece(0, [], 1, Ending.ANSWER, b"answer", 0),
    Piece(0, [], 2, Ending.ERROR, encode_error(NotFound("no task", hint="list them")), 0),
    Piece(0, [], 3, Ending.UNKNOWN_CALL, b"", 0),
    Piece(0, [], 3, Ending.BLACK_HOLE, b"", 0),
    Piece(0, [], 4, Ending.UNREAD, b"", 0),
    Piece(5, [1, 300]),
)
OPENING = Opening(serial=7, session=3, begun=[2, 300], drops_large=True)


def recorded() -> list[bytes]:
    return [bytes.fromhex(line) for line in FIXTURE.read_text().splitlines() if line[0] == " "]


def test_frames_are_written_as_recorded() -> None:
    assert [*map(_encode, PIECES), OPENINGS.encode(OPENING)] == recorded()


def test_recorded_frames_are_read() -> None:
    *pieces, opening = recorded()
    wire = Wire(SimpleNamespace(set_limit=lambda _: None, post=lambda *_: True))
    wire.send(1, 17, b"whole", order=None)
    assert tuple(wire.take(Frame(FrameKind.PIECE, each)) for each in pieces) == PIECES
    assert OPENINGS.decode(opening) == OPENING
