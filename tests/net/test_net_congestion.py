"""Large messages on a narrow link. tests/trials/test_narrow_link.py has real daemons."""

import socket
import subprocess
import sys
from random import Random

import pytest
import trio
from attrs import evolve

from nefia.api.history import Failover
from nefia.api.remarks import causes
from nefia.base.clock import TrioNodeClock
from nefia.base.streams import socket_of
from nefia.net import congestion
from nefia.net.congestion import MEMORY_SECONDS, SHORT_PATH_BUFFER_BYTES, LongestQueue
from nefia.net.repeats import ANSWER_SECONDS, BACKLOG_BYTES, RepeatFilter
from nefia.node.outages.failovers import with_congestion
from nefia.raft.entries import Entry
from nefia.raft.messages import AppendEntries
from tests.net.net_driver import connect, large, tcp_node
from tests.waiting import eventually


def append(first: int, last: int, term: int = 9) -> AppendEntries:
    """The term of each entry is its index, so that a wrong `prev_log_term` shows."""
    entries = tuple(Entry(index, index, b"") for index in range(first, last + 1))
    before = {"prev_log_index": first - 1, "prev_log_term": first - 1}
    return evolve(large("a", "b", term, 0), entries=entries, **before)


class Connection:
    def __init__(self) -> None:
        self.backlog_bytes = BACKLOG_BYTES
        self._filter = RepeatFilter(lambda: self.backlog_bytes, TrioNodeClock())

    def send(self, message: AppendEntries) -> AppendEntries | None:
        if needed := self._filter.needed_part(message):
            self._filter.note_sent(needed)
        return needed


async def test_a_busy_connection_carries_each_entry_once(autojump_clock):
    dice, connection, last = Random(0), Connection(), 0
    for _ in range(200):
        first = dice.randint(1, last + 1)
        end = dice.randint(first, last + 3)
        expected = append(last + 1, end) if end > last else None
        assert connection.send(append(first, end)) == expected
        last = max(last, end)


@pytest.mark.parametrize("other", [append(4, 6), append(8, 9), append(5, 6, term=10)])
async def test_what_the_follower_may_lack_is_sent_whole(autojump_clock, other):
    connection = Connection()
    connection.send(append(5, 6))
    assert connection.send(other) == other


async def test_repeats_pass_once_the_follower_has_had_time_to_answer(autojump_clock):
    connection = Connection()
    connection.send(append(1, 2))
    assert connection.send(append(1, 2)) is None
    connection.backlog_bytes = BACKLOG_BYTES - 1
    assert connection.send(append(1, 2)) is None
    await trio.sleep(ANSWER_SECONDS)
    assert connection.send(append(1, 2)) == append(1, 2)


async def test_entries_that_wait_in_the_kernel_are_not_repeated(nursery):
    a, b = tcp_node("a"), tcp_node("b")
    await connect(nursery, a, b)
    message = large("a", "b", size_bytes=500_000)
    for _ in range(5):  # The receiver has no turn in between.
        assert a.mesh.send(message)
    a.mesh.send(append(2, 2, term=1))
    await eventually(lambda: append(2, 2, term=1) in b.events.messages)
    assert len(b.events.messages) == 2
    nursery.cancel_scope.cancel()


async def test_all_connections_but_that_of_the_heartbeats_are_prepared_for_bulk(
    nursery, monkeypatch
):
    monkeypatch.setattr(congestion, "SHORT_PATH_SECONDS", 60)
    monkeypatch.setattr(congestion, "use_bbr", (asked := []).append)
    a, b = tcp_node("a"), tcp_node("b")
    await connect(nursery, a, b)
    await a.ask("b", b"?")
    link = a.mesh._links["b"]
    accepted = sorted(
        b.mesh._acceptor._inbound, key=lambda it: (it.hello.purpose != "raft", it.hello.lane)
    )
    for channels in ([*link.channels, link.caller.channel], [it.channel for it in accepted]):
        streams = [each._stream for each in channels]
        assert [each in asked for each in streams] == [False, True, True]
        buffers = [socket_of(it).getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) for it in streams]
        assert [each == 2 * SHORT_PATH_BUFFER_BYTES for each in buffers] == [False, True, True]
    nursery.cancel_scope.cancel()


async def test_a_long_path_keeps_the_kernels_own_window(nursery, monkeypatch):
    monkeypatch.setattr(congestion, "SHORT_PATH_SECONDS", -1)
    a, b = tcp_node("a"), tcp_node("b")
    await connect(nursery, a, b)
    for channel in a.mesh._links["b"].channels:
        size = socket_of(channel._stream).getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
        assert size > 2 * SHORT_PATH_BUFFER_BYTES
    nursery.cancel_scope.cancel()


@pytest.mark.release
def test_a_congestion_control_that_the_kernel_lacks_is_no_error():
    script = "from nefia.net import congestion as c; c._BBR = b'none'; print(c.why_no_bbr())"
    said = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert said == "the kernel has not loaded the module tcp_bbr\n"


async def test_the_longest_queue_is_remembered_for_a_while(autojump_clock):
    queue = LongestQueue(TrioNodeClock())
    for seconds in (0.1, 0.5, 0.2):
        queue.note(seconds)
    assert queue.seconds == 0.5
    await trio.sleep(MEMORY_SECONDS)
    assert queue.seconds == 0
    queue.note(0.2)
    assert queue.seconds == 0.2


QUEUES = {"a": 0.45, "c": 0.19}
SILENT = causes.ByResignation(causes.MajoritySilent(0.6))


@pytest.mark.parametrize(
    ("old", "cause"),
    [("a", causes.NoHeartbeat()), ("a", SILENT), ("b", causes.LeadershipLost())],
)
def test_a_failover_names_a_congested_link(old, cause):
    failover = with_congestion(Failover(old, "b", (cause,)), QUEUES, lease=0.5)
    named = "the link between b and a was congested (packets waited 0.45 s)"
    assert str(failover).startswith(f"{old} to b: {named}, then {cause};")


@pytest.mark.parametrize(
    ("old", "cause", "lease"),
    [
        ("c", causes.NoHeartbeat(), 0.5),
        ("removed", causes.NoHeartbeat(), 0.5),
        ("a", causes.NoHeartbeat(), 1.5),
        ("a", causes.LeaderEnded("a"), 0.5),
        ("a", causes.BySwitchover(causes.Requested()), 0.5),
        ("a", causes.ByResignation(causes.WriteFailed()), 0.5),
    ],
)
def test_a_queue_that_cannot_explain_a_failover_is_not_named(old, cause, lease):
    failover = Failover(old, "b", (cause,))
    assert with_congestion(failover, QUEUES, lease) == failover
