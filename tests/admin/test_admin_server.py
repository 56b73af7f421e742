"""The daemon's end of the admin socket, over memory streams and real Unix sockets."""

import grp
import json
import os
import socket
import stat
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from nefia.admin import server
from nefia.admin.protocol import AdminRequest, Handler, Reply
from nefia.admin.server import serve_admin, serve_connection
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import (
    DataInUse,
    InvalidConfiguration,
    NefiaError,
    NoDaemon,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Permission,
    TooLarge,
)
from nefia.client.admin_client import AdminClient
from tests.admin.raw_client import Client, connected, echo, line, serving
from tests.waiting import LIMIT_SECONDS


class Gate:
    """A handler that holds each request until it is released."""

    def __init__(self) -> None:
        self.waiting: dict[object, trio.Event] = {}
        self.cancelled: list[object] = []
        self.cancelled_one = trio.Event()

    def __call__(self, request: AdminRequest, reply: Reply) -> Callable[[], Awaitable[None]]:
        return partial(self.keep, request, reply)

    async def keep(self, request: AdminRequest, reply: Reply) -> None:
        self.waiting[request.seq] = trio.Event()
        try:
            await self.waiting[request.seq].wait()
        except trio.Cancelled:
            self.cancelled.append(request.seq)
            self.cancelled_one.set()
            raise
        reply({})


@pytest.mark.trio
class TestConnection:
    async def test_answers_with_the_seq(self) -> None:
        async with connected(echo) as client:
            await client.send(line(id="1", seq="x"))
            result = {"action": "queue_cancel", "id": "1"}
            assert await client.answer() == {"seq": "x", "ok": True, "result": result}

    async def test_answers_errors_and_goes_on(self) -> None:
        async with connected(echo) as client:
            await client.send(
                line(id="absent", seq=1), b"nonsense\n", line(seq=2), line(id="1", seq=3)
            )
            answers = {a["seq"]: a for a in [await client.answer() for _ in range(4)]}
            codes = {seq: a.get("error", {}).get("code") for seq, a in answers.items()}
            assert codes == {
                1: "not_found",
                None: "invalid_argument",
                2: "invalid_argument",
                3: None,
            }

    async def test_skips_an_overlong_line(self) -> None:
        async with connected(echo) as client:
            await client.send(b"x" * (2 * MAX_LINE_BYTES), b"\n", line(id="1", seq=1))
            assert (await client.answer())["error"]["code"] == "too_large"
            assert (await client.answer())["seq"] == 1

    async def test_answers_as_requests_complete(self) -> None:
        gate = Gate()
        async with connected(gate) as client:
            await client.send(line(id="1", seq=1), line(id="2", seq=2))
            await trio.testing.wait_all_tasks_blocked()
            gate.waiting[2].set()
            assert (await client.answer())["seq"] == 2
            gate.waiting[1].set()
            assert (await client.answer())["seq"] == 1

    async def test_sends_what_is_ready_together(self, mock_clock: trio.testing.MockClock) -> None:
        gate = Gate()
        async with connected(gate) as client:
            await client.send(*(line(id="1", seq=seq) for seq in range(100)))
            await trio.testing.wait_all_tasks_blocked()
            for event in gate.waiting.values():
                event.set()
            await trio.testing.wait_all_tasks_blocked()
            data = await client.stream.receive_some(1 << 20)
            assert data.count(b"\n") == 100

    async def test_stops_reading_when_too_much_is_in_flight(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(server, "MAX_IN_FLIGHT_PER_CONNECTION", 3)
        gate = Gate()
        async with connected(gate) as client:
            await client.send(*(line(id="1", seq=seq) for seq in range(5)))
            await trio.testing.wait_all_tasks_blocked()
            assert sorted(gate.waiting, key=str) == [0, 1, 2]
            gate.waiting[1].set()
            assert (await client.answer())["seq"] == 1
            await trio.testing.wait_all_tasks_blocked()
            assert sorted(gate.waiting, key=str) == [0, 1, 2, 3]
            for seq in (0, 2, 3):
                gate.waiting[seq].set()
            await trio.testing.wait_all_tasks_blocked()
            gate.waiting[4].set()
            rest = {(await client.answer())["seq"] for _ in range(4)}
            assert rest == {0, 2, 3, 4}

    async def test_disconnects_a_client_that_lets_answers_pile_up(
        self, mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(server, "MAX_UNSENT_BYTES", 1000)
        gate = Gate()
        mine, theirs = trio.testing.lockstep_stream_pair()  # Sends wait for the other end to read.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_connection, theirs, gate)
            await mine.send_all(b"".join(line(id="1", seq=seq) for seq in range(100)))
            await trio.testing.wait_all_tasks_blocked()
            for seq in range(99):
                gate.waiting[seq].set()
            await trio.testing.wait_all_tasks_blocked()
        assert gate.cancelled == [99]

    async def test_makes_no_answers_for_a_client_that_does_not_read(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(server, "MAX_CONCURRENT_READS", 3)
        monkeypatch.setattr(server, "MAX_UNREAD_BYTES", 0)
        gate = Gate()
        mine, theirs = trio.testing.lockstep_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_connection, theirs, gate)
            await mine.send_all(b"".join(line("queue_get", id="1", seq=seq) for seq in range(9)))
            await trio.testing.wait_all_tasks_blocked()
            assert len(gate.waiting) == 3
            for event in gate.waiting.values():
                event.set()
            await trio.testing.wait_all_tasks_blocked()
            assert len(gate.waiting) == 3, "their answers have not been read"
            await mine.receive_some(1 << 20)
            await trio.testing.wait_all_tasks_blocked()
            assert len(gate.waiting) > 3
            nursery.cancel_scope.cancel()

    async def test_disconnects_the_slowest_reader_if_all_read_little(
        self, mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(server, "MAX_UNSENT_BYTES_OF_ALL", 1000)
        monkeypatch.setattr(server, "MAX_CONNECTIONS", 1000)
        clients, gates, ends = server._Clients(), [Gate(), Gate()], []
        async with trio.open_nursery() as nursery:
            for gate in gates:
                mine, theirs = trio.testing.lockstep_stream_pair()
                ends.append(mine)
                nursery.start_soon(serve_connection, theirs, gate, None, clients)
                await mine.send_all(b"".join(line(id="1", seq=seq) for seq in range(100)))
            await trio.testing.wait_all_tasks_blocked()
            for seq in range(10):
                gates[0].waiting[seq].set()
            for seq in range(40):
                gates[1].waiting[seq].set()
            await trio.testing.wait_all_tasks_blocked()
            assert [len(gate.cancelled) for gate in gates] == [0, 60]
            nursery.cancel_scope.cancel()

    async def test_disconnects_a_client_that_reads_too_slowly(
        self, autojump_clock: trio.testing.MockClock
    ) -> None:
        gate = Gate()
        mine, theirs = trio.testing.lockstep_stream_pair()
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_connection, theirs, gate)
            await mine.send_all(line(id="1", seq=1) + line(id="1", seq=2))
            await trio.testing.wait_all_tasks_blocked()
            gate.waiting[1].set()
        assert trio.current_time() - started == server.SEND_TIMEOUT_SECONDS
        assert gate.cancelled == [2]

    async def test_answers_what_came_before_the_end(self) -> None:
        mine, theirs = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_connection, theirs, echo)
            await mine.send_all(line(id="1", seq=1) + line(id="2", seq=2).rstrip())
            await mine.send_eof()
            client = Client(mine)
            assert {(await client.answer())["seq"] for _ in range(2)} == {1, 2}
            with pytest.raises(EOFError):
                await client.answer()

    async def test_waits_only_so_long_for_the_last_answers(
        self, autojump_clock: trio.testing.MockClock
    ) -> None:
        gate = Gate()
        mine, theirs = trio.testing.memory_stream_pair()
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_connection, theirs, gate)
            await mine.send_all(line(id="1", seq=1))
            await mine.send_eof()
        assert trio.current_time() - started == server.LAST_ANSWERS_SECONDS
        assert gate.cancelled == [1]

    async def test_lets_bugs_propagate(self) -> None:
        mine, theirs = trio.testing.memory_stream_pair()
        await mine.send_all(line(id="bug"))
        with pytest.raises(ExceptionGroup) as caught:
            await serve_connection(theirs, echo)
        assert caught.group_contains(ZeroDivisionError, depth=None)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def leave_stale(path: Path) -> None:
    """Leave a socket file behind, as a killed daemon does."""
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))


@pytest.mark.trio
class TestSocket:
    async def test_is_its_owners_alone(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        old = os.umask(0)
        try:
            async with serving(path):
                assert mode_of(path) == 0o600
        finally:
            os.umask(old)

    async def test_never_has_wider_rights(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        path = tmp_path / "admin.sock"
        modes = []

        class Watched(socket.socket):
            def bind(self, address: Any) -> None:
                super().bind(address)
                modes.append(mode_of(path))

        monkeypatch.setattr("nefia.admin.server.socket.socket", Watched)
        old = os.umask(0)
        try:
            async with serving(path):
                assert modes == [0o600]
        finally:
            os.umask(old)

    async def test_opens_to_a_group(self, tmp_path: Path) -> None:
        os.chmod(tmp_path, 0o700)
        path = tmp_path / "admin.sock"
        group = grp.getgrgid(os.getgid())
        async with serving(path, group=group.gr_name):
            assert mode_of(path) == 0o660
            assert path.stat().st_gid == group.gr_gid
            assert mode_of(tmp_path) == 0o710

    async def test_leaves_a_directory_alone_that_the_group_can_pass(self, tmp_path: Path) -> None:
        os.chmod(tmp_path, 0o750)
        async with serving(tmp_path / "admin.sock", group=grp.getgrgid(os.getgid()).gr_name):
            assert mode_of(tmp_path) == 0o750

    @pytest.mark.parametrize(("before", "after"), [(0o710, 0o700), (0o750, 0o750)])
    async def test_closes_the_directory_to_a_former_group(
        self, tmp_path: Path, before: int, after: int
    ) -> None:
        former = os.getegid() + (os.geteuid() == 0)
        os.chown(tmp_path, -1, former)
        os.chmod(tmp_path, before)
        async with serving(tmp_path / "admin.sock"):
            assert mode_of(tmp_path) == after
            found = await trio.Path(tmp_path).stat()
            assert found.st_gid == (former if before == after else os.getegid())

    async def test_refuses_an_unknown_group(self, tmp_path: Path) -> None:
        with pytest.raises(InvalidConfiguration, match="no group"):
            await serve_admin(tmp_path / "admin.sock", echo, group="no-such-group")

    async def test_replaces_a_dead_daemons_and_goes_with_the_daemon(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        leave_stale(path)
        async with serving(path):
            stream = await trio.open_unix_socket(path)
            await stream.aclose()
        assert not path.exists()

    async def test_leaves_a_live_daemons_alone(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        async with serving(path):
            with pytest.raises(DataInUse, match="another daemon"):
                await serve_admin(path, echo)
            stream = await trio.open_unix_socket(path)
            client = Client(stream)
            await client.send(line(id="1", seq=1))
            assert (await client.answer())["ok"] is True
            await stream.aclose()

    async def test_leaves_another_kind_of_file_alone(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        path.write_text("precious")
        with pytest.raises(DataInUse, match="not a socket"):
            await serve_admin(path, echo)
        assert path.read_text() == "precious"

    async def test_does_not_remove_a_successors_socket(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        async with serving(path):
            path.unlink()
            successor = socket.socket(socket.AF_UNIX)
            successor.bind(str(path))
        assert path.exists()
        successor.close()

    async def test_says_that_a_path_is_too_long(self, tmp_path: Path) -> None:
        with pytest.raises(InvalidConfiguration, match="longer than the limit of 107 bytes"):
            await serve_admin(tmp_path / ("x" * 100) / "admin.sock", echo)

    async def test_says_that_it_cannot_be_made(self, tmp_path: Path) -> None:
        with pytest.raises(NefiaError, match="cannot create the admin socket"):
            await serve_admin(tmp_path / "absent" / "admin.sock", echo)

    async def test_turns_away_more_than_the_most_clients(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(server, "MAX_CONNECTIONS", 1)
        monkeypatch.setattr(server, "MAX_SPARE_CONNECTIONS", 1)
        path = tmp_path / "admin.sock"
        async with serving(path, lambda request, reply: reply({})):
            first = Client(await trio.open_unix_socket(path))
            await first.send(line(id="1"))
            await first.answer()
            second = Client(await trio.open_unix_socket(path))
            for refused in line(id="1"), line("kv_get", key="a"):
                await second.send(refused)
                assert (await second.answer())["error"]["code"] == "overloaded"
            await second.send(line("status"))
            assert (await second.answer())["ok"] is True, "an operator still sees what is wrong"
            beyond = Client(await trio.open_unix_socket(path))
            assert (await beyond.answer())["error"]["code"] == "overloaded"
            await beyond.stream.aclose()
            await first.stream.aclose()
            await second.stream.aclose()
            await trio.testing.wait_all_tasks_blocked()
            third = Client(await trio.open_unix_socket(path))
            await third.send(line(id="1"))
            assert (await third.answer())["ok"] is True
            await third.stream.aclose()

    async def test_cancels_the_requests_of_a_client_that_hung_up(self, tmp_path: Path) -> None:
        gate = Gate()
        path = tmp_path / "admin.sock"
        async with serving(path, gate):
            stream = await trio.open_unix_socket(path)
            await stream.send_all(line("queue_claim", worker="w", seq=1))
            await trio.testing.wait_all_tasks_blocked()
            await stream.aclose()
            with trio.fail_after(LIMIT_SECONDS):
                await gate.cancelled_one.wait()
            assert gate.cancelled == [1]

    async def test_one_clients_garbage_disturbs_no_other(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        async with serving(path):
            bad = await trio.open_unix_socket(path)
            good = Client(await trio.open_unix_socket(path))
            await bad.send_all(os.urandom(100_000))
            await good.send(line(id="1", seq=1))
            assert (await good.answer())["ok"] is True
            await bad.aclose()
            await good.stream.aclose()


@contextmanager
def daemon(path: Path, handler: Handler) -> Iterator[None]:
    """A real server in a thread of its own, for the blocking client."""
    started = threading.Event()
    stop: list[trio.CancelScope] = []
    tokens: list[trio.lowlevel.TrioToken] = []

    async def main() -> None:
        with trio.CancelScope() as scope:
            stop.append(scope)
            tokens.append(trio.lowlevel.current_trio_token())
            async with serving(path, handler):
                started.set()
                await trio.sleep_forever()

    thread = threading.Thread(target=trio.run, args=(main,))
    thread.start()
    assert started.wait(10)
    try:
        yield
    finally:
        tokens[0].run_sync_soon(stop[0].cancel)
        thread.join()


class TestClient:
    def test_gets_results_and_errors(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        with daemon(path, echo), AdminClient(path) as client:
            assert client.call("queue_get", id="1") == {"action": "queue_get", "id": "1"}
            with pytest.raises(NotFound, match="no such task"):
                client.call("queue_get", id="absent")
            assert client.call("queue_get", id="2")["id"] == "2"

    def test_says_that_no_daemon_answers(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        with pytest.raises(NoDaemon, match=str(path)) as caught:
            AdminClient(path)
        assert caught.value.details == {"socket": str(path)}
        leave_stale(path)
        with pytest.raises(NoDaemon, match="refused"):
            AdminClient(path)

    def test_says_that_it_may_not_connect(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        with daemon(path, echo):
            path.chmod(0)
            user = os.geteuid()
            os.seteuid(user or 65534)  # Root may connect anywhere.
            try:
                with pytest.raises(Permission, match="may not use"):
                    AdminClient(path)
            finally:
                os.seteuid(user)

    def test_leaves_no_doubt_at_a_timeout(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        with daemon(path, Gate()), AdminClient(path) as client:
            with pytest.raises(OutcomeUnknown, match=r"no answer within 0\.05 s") as change:
                client.call("queue_cancel", timeout=0.05, id="1", request_id="r")
            assert change.value.changed == "unknown"
            assert change.value.details == {"request_id": "r"}
            with pytest.raises(OutcomeUnknown) as read:
                client.call("queue_get", timeout=0.05, id="1")
            assert read.value.changed is False

    def test_takes_no_late_answer_for_its_own(self, tmp_path: Path) -> None:
        is_asked_again, is_answered = trio.Event(), trio.Event()

        async def late(request: AdminRequest, reply: Reply) -> None:
            if request.seq == 2:
                is_asked_again.set()
            await (is_asked_again if request.seq == 1 else is_answered).wait()
            reply({"seq": request.seq})
            is_answered.set()

        path = tmp_path / "admin.sock"
        with daemon(path, lambda *given: partial(late, *given)), AdminClient(path) as client:
            with pytest.raises(OutcomeUnknown):
                client.call("status", timeout=0.01)
            assert client.call("status") == {"seq": 2}

    @pytest.mark.parametrize("last_words", [b"", b"not json\n", b'{"half":'])
    def test_says_that_the_daemon_broke_off(self, tmp_path: Path, last_words: bytes) -> None:
        path = tmp_path / "admin.sock"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            listener.listen()

            def serve() -> None:
                for _ in range(2):
                    connection, _ = listener.accept()
                    with connection:
                        connection.recv(1000)
                        connection.sendall(last_words)

            thread = threading.Thread(target=serve)
            thread.start()
            with AdminClient(path) as client, pytest.raises(NoDaemon, match="broke off"):
                client.call("queue_get", id="1")
            with AdminClient(path) as client, pytest.raises(OutcomeUnknown) as caught:
                client.call("queue_cancel", id="1", request_id="r")
            assert caught.value.details == {"request_id": "r"}
            thread.join()

    def test_sends_no_line_that_is_too_long(self, tmp_path: Path) -> None:
        path = tmp_path / "admin.sock"
        with daemon(path, echo), AdminClient(path) as client:
            with pytest.raises(TooLarge):
                client.call("queue_push", payload="x" * MAX_LINE_BYTES)
            assert client.call("queue_get", id="1")["id"] == "1"

    def test_carries_lone_surrogates_and_big_numbers(self, tmp_path: Path) -> None:
        def payload(request: AdminRequest, reply: Reply) -> None:
            reply({"payload": json.loads(request.params.payload.text)})

        path = tmp_path / "admin.sock"
        sent = ["\ud800", 2**70, "\U0001f600"]
        with daemon(path, payload), AdminClient(path) as client:
            assert client.call("queue_push", payload=sent) == {"payload": sent}


# Changes that arrive together are proposed together, so that they share one log entry.


class Batches:
    """A `Proposer` that holds each batch until the test answers it."""

    def __init__(self):
        self.held = []

    def __call__(self, requests, reply):
        self.held.append((requests, reply))

    @property
    def seqs(self):
        return [[request.seq for request in requests] for requests, _ in self.held]

    def answer(self, number, result=lambda request: {"n": request.seq}):
        requests, reply = self.held[number]
        reply([(request, result(request)) for request in requests])


@asynccontextmanager
async def proposing(pair=trio.testing.memory_stream_pair, clients=None):
    batches, (mine, theirs) = Batches(), pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_connection, theirs, echo, batches, clients)
        yield Client(mine), batches
        nursery.cancel_scope.cancel()


async def send_settled(client, *lines):
    """Use this with `mock_clock`. After a slow turn the server sleeps, which looks settled."""
    await client.send(*lines)
    await trio.testing.wait_all_tasks_blocked()


async def test_changes_that_arrive_together_are_proposed_together(mock_clock):
    async with proposing() as (client, batches):
        others = line("queue_get", id="1", seq="read"), b"?\n"
        await send_settled(client, line(id="1", seq=1, forward=True), *others, line(id="1", seq=2))
        await send_settled(client, line(id="1", seq=3), line(id="1", seq=4).rstrip())
        await client.stream.send_eof()
        await trio.testing.wait_all_tasks_blocked()
        assert batches.seqs == [[1, 2], [3], [4]]
        assert [(await client.answer())["seq"] for _ in range(2)] == ["read", None]
        batches.answer(0, lambda request: NotFound("no") if request.seq == 1 else {})
        assert [(await client.answer())["ok"] for _ in range(2)] == [False, True]


NOT_LEADER = NotLeader("another node leads", leader_id="n2", leader_addr="h:1")


async def test_only_a_change_with_forward_that_is_refused_with_not_leader_goes_to_the_handler(
    mock_clock,
):
    clients = server._Clients()
    async with proposing(clients=clients) as (client, batches):
        results = [NOT_LEADER, NOT_LEADER, NotFound("no"), {"id": "proposed"}]
        lines = [line(id="handled", seq=seq, forward=seq > 0) for seq in range(4)]
        await send_settled(client, *lines)
        await client.stream.send_eof()
        batches.answer(0, lambda request: results[request.seq])
        answers = sorted([await client.answer() for _ in lines], key=lambda each: each["seq"])
        shown = [each["result"]["id"] if each["ok"] else each["error"]["code"] for each in answers]
        assert shown == ["not_leader", "handled", "not_found", "proposed"]
        assert clients.request_bytes == 0


async def test_changes_that_may_be_forwarded_count_as_tasks(mock_clock):
    """When the leadership ends, all of them get a task at once."""
    async with proposing() as (client, batches):
        await send_settled(client, *[line(id="1", forward=True)] * 1000)
        most = server.MAX_ASKED_BYTES // server.TASK_BYTES
        assert most * 0.9 < sum(map(len, batches.seqs)) <= most


async def test_a_change_is_not_forwarded_for_a_client_that_has_left(mock_clock):
    clients, handled = server._Clients(), []
    batches, (mine, theirs) = Batches(), trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            serve_connection, theirs, lambda *it: handled.append(it), batches, clients
        )
        await send_settled(Client(mine), line(id="1", forward=True))
        nursery.cancel_scope.cancel()
    batches.answer(0, lambda _: NOT_LEADER)
    assert (handled, clients.request_bytes) == ([], 0)


async def test_a_nearly_spent_budget_does_not_split_a_batch(mock_clock):
    async with proposing() as (client, batches):
        for _ in range(10):
            await send_settled(client, *[line(id="1", seq=seq) for seq in range(150)])
        assert batches.seqs == [[*range(150)]] * 10


async def test_changes_are_proposed_before_the_server_waits_for_room(monkeypatch, mock_clock):
    monkeypatch.setattr(server, "MAX_IN_FLIGHT_PER_CONNECTION", 3)
    async with proposing() as (client, batches):
        await send_settled(client, *[line(id="1", seq=seq) for seq in range(5)])
        assert batches.seqs == [[0, 1, 2]]
        batches.answer(0)
        await trio.testing.wait_all_tasks_blocked()
        assert batches.seqs == [[0, 1, 2], [3, 4]]


async def test_a_batch_of_answers_does_not_overtake_one_that_is_being_sent(monkeypatch, mock_clock):
    sent_early = []

    def send_now(stream, data):
        sent_early.append(data)
        return data

    monkeypatch.setattr(server, "send_now", send_now)
    async with proposing(trio.testing.lockstep_stream_pair) as (client, batches):
        for first in (0, 2):
            await send_settled(client, line(id="1", seq=first), line(id="1", seq=first + 1))
        batches.answer(0)
        await trio.testing.wait_all_tasks_blocked()
        sent_early.clear()
        batches.answer(1)
        assert not sent_early, "these bytes would land in the middle of a line"
        assert [(await client.answer())["seq"] for _ in range(4)] == [0, 1, 2, 3]


async def test_claims_that_are_answered_together_after_their_client_left_are_requeued(mock_clock):
    unread = []
    clients = server._Clients(unread.append)
    async with proposing(clients=clients) as (client, batches):
        claims = [line("queue_claim", worker="w", request_id=name) for name in "ab"]
        await send_settled(client, claims[0], line(id="1", request_id="other"), claims[1])
    batches.answer(0)
    assert ([claim.request_id for claim in unread], clients.request_bytes) == (["a", "b"], 0)
