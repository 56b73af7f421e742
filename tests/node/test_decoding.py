"""Entries from the leader are decoded once, and refused if this version does not know them."""

import pytest

from nefia.base.errors import NewerFormat
from nefia.node.replication import decoding
from nefia.node.replication.decoding import PayloadDecoder
from nefia.raft.configuration import Configuration, Member
from nefia.state.codec import batch_of, encode_change
from nefia.state.commands import AdvanceTime, Change

pytestmark = pytest.mark.slow


def payload(time_ms: int) -> bytes:
    return batch_of([encode_change(Change(time_ms, "", AdvanceTime()))])


def times(decoder: PayloadDecoder, index: int, held: bytes) -> list[int]:
    return [change.time_ms for change in decoder.changes(index, held)]


def test_a_received_entry_is_not_decoded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    decoder = PayloadDecoder(1)
    assert not decoder.why_unsupported(5, payload(1))
    monkeypatch.delattr(decoding, "decode_batch")
    assert times(decoder, 5, payload(1)) == [1]
    with pytest.raises(NameError):
        decoder.changes(5, payload(1))


def test_an_entry_that_another_leader_has_replaced_is_not_reused() -> None:
    decoder = PayloadDecoder(1)
    assert not decoder.why_unsupported(5, payload(1))
    assert times(decoder, 5, payload(2)) == [2]


def test_the_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decoding, "MAX_DECODED_BYTES", 3 * len(payload(1)))
    decoder = PayloadDecoder(1)
    for index in range(1, 100):
        assert not decoder.why_unsupported(index, payload(1))
        assert len(decoder._decoded) <= 3
    assert [times(decoder, index, payload(1)) for index in (1, 99)] == [[1], [1]]


@pytest.mark.parametrize("unknown", [b"", b"\x02", b"\x01\x91\x91\x93\x01\xa0\x92\xcc\xff\x01"])
def test_an_unknown_command_is_refused_and_stops_a_node_that_has_it(unknown: bytes) -> None:
    decoder = PayloadDecoder(1)
    assert "entry 5 of the log holds no command that this version knows" in decoder.why_unsupported(
        5, unknown
    )
    with pytest.raises(NewerFormat, match="entry 5 of the log holds no command"):
        decoder.changes(5, unknown)


def test_an_unknown_feature_level_is_refused_once_it_is_in_force() -> None:
    newer = Member("a", "a:9700", voter=True, features=2)
    members = Configuration((newer, Member("b", "b:9700", voter=True, features=1)))
    assert "feature level 1" in PayloadDecoder(0).why_unsupported(5, members)
    assert not PayloadDecoder(1).why_unsupported(5, members)
    assert not PayloadDecoder(0).why_unsupported(5, None)
