"""The HTTP listener with canned answers, over real sockets."""

import json
import re
from contextlib import suppress

import pytest
import trio
import trio.testing
from msgspec import to_builtins

from nefia.base.errors import AddressUnavailable, NoLeader, ShuttingDown
from nefia.daemon import ports
from nefia.daemon.http import server, source
from nefia.daemon.http.app import Names
from nefia.daemon.http.server import HttpListener
from tests.daemon.http.canned import WELL, Canned, listening
from tests.daemon.http.client import get
from tests.diagnosis.statuses import BOTH, NONE, QUEUE, RUNNING, status

pytestmark = pytest.mark.timeout(30)


@pytest.mark.parametrize(
    ("path", "code"),
    [("/livez", 200), ("/readyz", 200), ("/leader", 200), ("/replica", 503), ("/other", 404)],
)
async def test_a_leader(path: str, code: int) -> None:
    async with listening(Canned(WELL)) as port:
        answered = await get(port, path)
    assert answered.code == code
    if code != 404:
        assert json.loads(answered.body)["ok"] == (code == 200)
        assert answered.headers["cache-control"] == "no-store"


async def test_without_a_leader_the_reason_is_given() -> None:
    async with listening(Canned({"status": status(BOTH, **NONE)})) as port:
        answered = await get(port, "/readyz")
        assert (await get(port, "/livez")).code == 200
    assert answered.code == 503
    assert json.loads(answered.body)["reasons"] == ["no leader is known"]


async def test_liveness_needs_no_status() -> None:
    canned = Canned({})
    async with listening(canned) as port:
        assert (await get(port, "/livez")).code == 200
    assert canned.asked == []


async def test_a_node_that_stops() -> None:
    canned = Canned({"status": ShuttingDown("the daemon is shutting down")})
    async with listening(canned) as port:
        for path in ("/readyz", "/leader", "/replica"):
            answered = await get(port, path)
            assert answered.code == 503
            assert b"shutting_down" in answered.body
        assert b"nefia_up 0.0" in (await get(port, "/metrics")).body
        overview = json.loads((await get(port, "/api/overview")).body)
    assert overview["status"] is None
    assert overview["problems"] == ["shutting_down: the daemon is shutting down"]


async def test_a_node_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(line: bytes) -> bytes:
        await trio.sleep_forever()
        raise AssertionError

    monkeypatch.setattr(source, "ANSWER_SECONDS", 0.05)
    async with listening(never) as port:
        answered = await get(port, "/leader")
    assert answered.code == 503
    assert b"timeout: no answer within 0.05 s" in answered.body


async def test_metrics_of_a_follower_ask_no_other_node() -> None:
    canned = Canned(WELL | {"status": status(BOTH)})
    async with listening(canned) as port:
        text = (await get(port, "/metrics")).body
    assert b"nefia_is_leader 0.0" in text
    assert b"nefia_event_loop_delay_seconds_count" in text
    assert "members" not in canned.asked


async def test_the_overview_is_made_once_for_many(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy machine, the requests take longer than an overview is kept.
    monkeypatch.setattr("nefia.daemon.http.source.CACHE_SECONDS", 3600.0)
    canned = Canned(WELL)
    async with listening(canned) as port:
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(get, port, "/api/overview")
        overview = json.loads((await get(port, "/api/overview")).body)
    assert canned.asked.count("status") == 1
    assert overview["why"][0].startswith("node-1 is the leader.")
    assert overview["degraded"] == []
    assert overview["queues"] == {"mail": to_builtins(QUEUE)}
    assert (overview["services_of"], overview["services"]) == ("node-2", [to_builtins(RUNNING)])


async def test_the_overview_names_missing_data() -> None:
    canned = Canned(WELL | {"members": NoLeader("no leader is known")})
    async with listening(canned) as port:
        overview = json.loads((await get(port, "/api/overview")).body)
    assert overview["members"] == []
    assert overview["services_of"] == "node-1"
    assert overview["problems"] == ["members: no_leader: no leader is known"]


async def test_the_page_is_self_contained() -> None:
    async with listening(Canned(WELL)) as port:
        answered = await get(port, "/")
    html = answered.body.decode()
    assert answered.headers["content-type"].startswith("text/html")
    assert not re.search(r"""(src|href)=["'](?!data:)""", html)
    assert "://" not in html
    assert "innerHTML" not in html
    assert "default-src 'none'" in answered.headers["content-security-policy"]


@pytest.mark.parametrize("method", ["POST", "DELETE"])
async def test_nothing_can_be_changed(method: str) -> None:
    canned = Canned(WELL)
    async with listening(canned) as port:
        for path in ("/", "/leader", "/api/overview"):
            assert (await get(port, path, method, "Content-Length: 0\r\n")).code == 405
    assert canned.asked == []


async def test_a_bug_in_an_answer_ends_one_request(
    capfd: pytest.CaptureFixture[str],
) -> None:
    async def mistaken(line: bytes) -> bytes:
        return b"{}"

    async with listening(mistaken) as port:
        assert (await get(port, "/leader")).code == 500
        assert (await get(port, "/livez")).code == 200
    assert "KeyError" in capfd.readouterr().err


async def test_a_header_without_end() -> None:
    async with listening(Canned(WELL)) as port:
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        async with stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nX: " + b"x" * (64 << 10))
            with trio.fail_after(5):
                received = b"".join([chunk async for chunk in stream])
        assert received == b"" or received.startswith(b"HTTP/1.1 4")
        assert (await get(port, "/livez")).code == 200


async def test_silent_connections_block_no_request() -> None:
    """If they could hold all slots for 15 s, a load balancer would drop the leader."""
    async with listening(Canned(WELL)) as port:
        silent = [
            await trio.open_tcp_stream("127.0.0.1", port) for _ in range(server.MAX_CONNECTIONS)
        ]
        await silent[-1].send_all(b"GET /lea")  # An incomplete request does not count as one.
        with trio.fail_after(5):
            assert (await get(port, "/leader")).code == 200
            with suppress(trio.BrokenResourceError):  # The connection is reset or closed.
                assert await silent[0].receive_some() == b"", "the oldest has made room"
        for stream in silent:
            await stream.aclose()


async def test_a_client_that_waits_for_an_answer_keeps_its_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 1)
    asked, go_on = trio.Event(), trio.Event()
    canned = Canned(WELL)

    async def slowly(line: bytes) -> bytes:
        asked.set()
        await go_on.wait()
        return await canned(line)

    async with listening(slowly) as port, trio.open_nursery() as nursery:

        async def ask() -> None:
            assert (await get(port, "/leader")).code == 200

        nursery.start_soon(ask)
        await asked.wait()
        async with await connect(port) as late:
            with trio.fail_after(5), suppress(trio.BrokenResourceError):
                assert await late.receive_some() == b""
        go_on.set()


async def test_an_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_SECONDS", 0.1)
    async with listening(Canned(WELL)) as port, await connect(port) as stream:
        with trio.fail_after(5):
            assert await stream.receive_some() == b""


@pytest.mark.release
async def test_a_client_that_does_not_read_delays_no_end() -> None:
    with trio.fail_after(60) as patience:
        async with listening(Canned(WELL)) as port:
            stream = await connect(port)
            with trio.CancelScope() as held_up:
                while True:  # Send until both sides' buffers, which the kernel sizes, are full.
                    held_up.deadline = trio.current_time() + 1
                    await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 100_000)
            patience.deadline = trio.current_time() + 4
        await trio.aclose_forcefully(stream)


async def connect(port: int) -> trio.SocketStream:
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    await trio.testing.wait_all_tasks_blocked(0.02)  # Wait until it is accepted.
    return stream


async def test_an_address_that_stays_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "RETRY_FOR_SECONDS", 0)
    async with listening(Canned(WELL)) as port:
        other = HttpListener(f"127.0.0.1:{port}", Canned(WELL), Names())
        with pytest.raises(AddressUnavailable, match=r"http.listen: cannot listen on 127"):
            await other.run()
