"""The pure parts of a command's way into the log: its lines, their rate, and its tail."""

import re
import time
from itertools import pairwise

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nefia.base.mask import MIN_SECRET_CHARACTERS, Mask
from nefia.guard.ipc import MAX_TAIL_ENTRIES, Answered, encode
from nefia.guard.output.lines import MAX_LINE_BYTES, LineSplitter
from nefia.guard.output.log_queue import MAX_LINES, MAX_LINES_OF_SERVICE, WINDOW_SECONDS, LogQueue
from nefia.guard.output.tail import MAX_KEPT_BYTES, Tail

pytestmark = pytest.mark.slow

SECRETS = {"TOKEN": "Zq7Xw9Kp2Vb5Nj8R", "SHORT": "Üb9ßz", "PIN": "492817"}
MASK = Mask(SECRETS.items())
JOURNALDS_BURST = 10_000

PIECES = st.sampled_from([*(f" {it} " for it in SECRETS.values()), "\n", "\r\n", "\r", "é", "a b"])
ALMOST_TOO_LONG = st.integers(MAX_LINE_BYTES - 20, MAX_LINE_BYTES).map(lambda size: "." * size)
OUTPUT = st.lists(PIECES | PIECES | PIECES | ALMOST_TOO_LONG, max_size=20).map("".join)


def shown(*writes: bytes) -> list[str]:
    splitter = LineSplitter()
    lines = [line for data in writes for line in splitter.feed(data)] + splitter.close()
    return [MASK.line(line.decode(errors="replace")) for line in lines]


@given(OUTPUT, st.data())
def test_where_writes_are_cut_changes_no_line_and_shows_no_secret(text, data):
    output = text.encode()
    near_a_word = [n for n, byte in enumerate(output) if byte != ord(".")] or [0]
    cuts = sorted({0, len(output), *data.draw(st.lists(st.sampled_from(near_a_word)))})
    lines = shown(*(output[first:end] for first, end in pairwise(cuts)))
    assert lines == shown(output)
    assert len(lines) == len(output.splitlines())
    for secret in SECRETS.values():
        parts = re.findall(f"(?=(.{{{MIN_SECRET_CHARACTERS}}}))", secret)
        assert not [part for part in parts if part in "\n".join(lines)]


def test_a_secret_is_masked_wherever_the_longest_line_ends():
    for secret in SECRETS.values():
        for inside in range(len(secret.encode()) + 1):
            [line] = shown(b" " * (MAX_LINE_BYTES - inside) + secret.encode() + b" and more\n")
            assert secret[:MIN_SECRET_CHARACTERS] not in line
            assert "\ufffd" not in line


def test_one_byte_at_a_time():
    output = "first\r\n\nsécond\runfinished".encode()
    assert shown(*(bytes([byte]) for byte in output)) == ["first", "", "sécond", "unfinished"]


def test_the_rest_of_a_long_line_is_counted():
    writes = [b"x" * 10_000] * 3
    assert shown(*writes, b"\nnext\n") == [
        "x" * MAX_LINE_BYTES + f"... [{30_000 - MAX_LINE_BYTES} more bytes]",
        "next",
    ]


def log_all(queue: LogQueue, now: float) -> int:
    count = 0
    while queue:
        queue.take(now)
        count += 1
    return count


def test_a_burst_and_a_steady_stream_lose_nothing():
    queue = LogQueue()
    queue.add(0, "app", [b"line"] * 5_000, MASK.line)
    assert log_all(queue, 0) == 5_000
    for second in range(31, 151):
        queue.add(second, "app", [b"line"] * 200, MASK.line)
        assert log_all(queue, second) == 200
    assert not queue.dropped


def test_a_flood_leaves_room_for_another_service():
    queue = LogQueue()
    queue.add(0, "flood", [b"y"] * 50_000, MASK.line)
    queue.add(0, "app", [b"line"] * (MAX_LINES - MAX_LINES_OF_SERVICE), MASK.line)
    assert queue.dropped == {"flood": 50_000 - MAX_LINES_OF_SERVICE}


STEP = st.tuples(st.floats(0, 40), st.sampled_from("abc"), st.integers(0, 8_000), st.booleans())


@given(st.lists(STEP, max_size=8))
@example([(0, "a", 7_000, True), (31, "b", 7_000, False), (1, "c", 7_000, False)])
def test_no_window_has_more_than_journald_takes_and_each_line_is_logged_or_counted(steps):
    queue = LogQueue()
    now = 0.0
    logged = []
    for pause, service, count, is_blocked in steps:
        now += pause
        queue.add(now, service, [b"line"] * count, MASK.line)
        if not is_blocked:
            logged.append((now, log_all(queue, now)))
    for start, _ in logged:
        in_window = [count for at, count in logged if start <= at < start + WINDOW_SECONDS]
        assert sum(in_window) <= MAX_LINES < JOURNALDS_BURST
    queue.give_up()
    printed = sum(count for _, _, count, _ in steps)
    assert sum(count for _, count in logged) + queue.dropped.total() == printed


def numbered(first: int, end: int) -> list[bytes]:
    return [b"%d" % number for number in range(first, end)]


def test_a_tail_goes_on_after_a_number_and_tells_of_a_gap():
    tail = Tail(first=500)
    tail.add("line", 1, 0.0, numbered(0, 3), MASK.line)
    part = tail.newest(after=0, count=2)
    assert ([each.text for each in part.entries], part.has_gap) == (["1", "2"], False)

    last = part.entries[-1].number
    assert tail.newest(last, 10).entries == []
    tail.add("line", 1, 0.0, numbered(3, 5), MASK.line)
    part = tail.newest(last, 10)
    assert ([each.text for each in part.entries], part.has_gap) == (["3", "4"], False)

    tail.add("line", 1, 0.0, numbered(5, 3_000), MASK.line)
    part = tail.newest(last, MAX_TAIL_ENTRIES)
    assert (part.entries[-1].text, len(part.entries), part.has_gap) == ("2999", 1_000, True)
    assert not tail.newest(after=0, count=1).has_gap, "that caller follows nothing"
    assert tail.newest(after=499, count=1).has_gap, "that number is an earlier guard's"


def test_an_answer_has_all_that_a_tail_keeps_of_ordinary_lines():
    tail = Tail(first=time.time_ns())
    tail.add("line", 12_345, 1e10 / 3, [b"x" * (MAX_KEPT_BYTES // 1_000)] * 1_000, MASK.line)
    assert len(tail.newest(after=0, count=MAX_TAIL_ENTRIES).entries) == 1_000


@given(st.sampled_from([b"\xff", b"\x1b", b'"', b"abcd", "😀".encode()]), st.integers(1, 4_000))
def test_any_tail_fits_into_a_message(unit, repeats):
    tail = Tail(first=2**62)
    line = unit * repeats
    tail.add("line", 1, 1e9 / 3, [line] * 1_000, Mask([("A" * 100, "abcd")]).line)
    part = tail.newest(0, MAX_TAIL_ENTRIES)
    assert part.entries
    assert msgspec.json.decode(encode(Answered(1, "", part)), type=Answered).tail == part
