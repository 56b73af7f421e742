"""Whatever a name server sends, reading it is bounded and leaves nothing behind."""

import struct
import subprocess
import sys

import dns.message
import dns.rdata
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.cli.hub.probe import packets
from nefia.hub.dns.messages import MAX_RECORDS, NO_SUCH_NAME, Question, Resolved, parse_answer

QUERY = Question("a.b").query()


def answer_with(*records: tuple[int, bytes]) -> bytes:
    header = QUERY[:2] + struct.pack("!5H", 0x8180, 1, len(records), 0, 0)
    encoded = (struct.pack("!3HIH", 0xC00C, kind, 1, 20, len(it)) + it for kind, it in records)
    return header + QUERY[len(header) :] + b"".join(encoded)


def test_a_query_has_its_question_and_no_edns():
    question = Question("version.bind", "TXT", "CH", wants_recursion=False)
    read = dns.message.from_wire(question.query())
    assert [each.to_text() for each in read.question] == ["version.bind. CH TXT"]
    assert (read.flags, read.edns) == (0, -1)


def test_a_name_that_is_too_long_does_not_exist():
    assert packets.resolve("127.0.0.1", "a" * 64, 4) == Resolved(NO_SUCH_NAME, ())


@pytest.mark.parametrize("packet", [b"", QUERY, answer_with()[:11]], ids=["empty", "query", "part"])
def test_a_query_or_a_part_of_a_header_is_no_answer(packet):
    assert parse_answer(packet, QUERY, 4) is None


def test_only_so_many_records_are_read():
    packet = answer_with(*[(1, number.to_bytes(4)) for number in range(250)])
    assert len(parse_answer(packet, QUERY, 4).addresses) == MAX_RECORDS


@pytest.mark.parametrize("size", [0, 3, 16])
def test_data_of_another_size_is_no_address(size):
    assert parse_answer(answer_with((1, bytes(size))), QUERY, 4).addresses == ()


def test_unknown_types_are_skipped_and_not_remembered():
    known = len(dns.rdata._rdata_classes)
    packet = answer_with(*[(60_000 + number, b"x") for number in range(9)], (1, bytes(4)))
    assert parse_answer(packet, QUERY, 4).addresses == ("0.0.0.0",)
    assert len(dns.rdata._rdata_classes) == known


@given(st.binary(min_size=10, max_size=200), st.sampled_from([4, 6]))
def test_no_packet_raises(rest, version):
    answer = parse_answer(QUERY[:2] + rest, QUERY, version)
    assert answer is None or isinstance(answer.error, str)


@pytest.mark.release
def test_only_a_query_loads_dnspython_and_an_answer_loads_no_more():
    program = """
import sys
import nefia.cli.hub.probe, nefia.hub.feature
from nefia.hub.dns.messages import Question, parse_answer
assert "dns" not in sys.modules
query = Question("a.b").query()
loaded = set(sys.modules)
assert parse_answer(query[:2] + b"\\x81\\x82" + query[4:], query, 4).error == "SERVFAIL"
assert set(sys.modules) == loaded
"""
    subprocess.run([sys.executable, "-c", program], check=True)
