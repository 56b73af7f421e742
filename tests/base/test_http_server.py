"""The limits of the HTTP server, as the portal uses it."""

import math
import struct
from contextlib import ExitStack, suppress
from socket import SO_LINGER, SOL_SOCKET, create_connection

import pytest
import structlog
import trio
from trio.testing import wait_all_tasks_blocked

from nefia.base.http_server import HttpServer
from nefia.portal import server
from tests.base.echo_app import app

pytestmark = pytest.mark.timeout(30)


@pytest.fixture
async def served(nursery):
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made = server.make_server(app, None)
    nursery.start_soon(made.run, [listener])
    return made, listener.socket.getsockname()[1]


async def ask(port, request):
    answer = b""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(request)
        with trio.fail_after(10), suppress(trio.BrokenResourceError):
            async for data in stream:
                answer += data
    return answer


def request(path="/", headers=""):
    return f"POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\r\n".encode()


async def test_only_the_address_that_the_proxy_has_added_counts(served):
    forwarded = "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 192.0.2.2, 192.0.2.3\r\n"
    assert (await ask(served[1], request(headers=forwarded))).endswith(b"from 192.0.2.3.")
    assert (await ask(served[1], request())).endswith(b"from 127.0.0.1.")


async def test_a_body_that_nobody_reads_holds_no_slot(served):
    made, port = served
    body = b"1\r\na\r\n" * 50 + b"0\r\n\r\n"
    assert b" 200 " in await ask(port, request(headers="Transfer-Encoding: chunked\r\n") + body)
    with trio.fail_after(5):
        while made._connections:  # noqa: ASYNC110
            await trio.sleep(0.01)


async def test_http2_is_refused(served):
    assert await ask(served[1], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n") == b""


async def test_the_text_of_an_exception_is_not_logged(served, monkeypatch, capsys):
    logger = structlog.wrap_logger(
        structlog.WriteLogger(), [server._as_line], structlog.make_filtering_bound_logger(0)
    )
    monkeypatch.setattr(server, "_log", logger)
    assert b" 500 " in await ask(served[1], request("/login/s3cret"))
    logged = "".join(capsys.readouterr())
    assert "ValueError at" in logged
    assert "s3cret" not in logged


async def test_a_replaced_connection_leaves_no_request_behind(nursery):
    """In a flood, one that counts as idle may have just read its request."""
    ended = trio.Event()

    async def slow(scope, receive, send):
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made, address = (
        HttpServer(slow, max_connections=1, idle_seconds=60),
        listener.socket.getsockname(),
    )
    nursery.start_soon(made.run, [listener])
    with create_connection(address) as first:
        first.send(request())
        await wait_all_tasks_blocked(0.05)
        made._connections[0].is_idle = True
        with create_connection(address), trio.fail_after(5):
            await ended.wait()


async def test_a_client_that_resets_before_its_answer_holds_no_slot(nursery):
    async def late(scope, receive, send):
        while (await receive())["type"] != "http.disconnect":
            pass
        await wait_all_tasks_blocked()
        await app(scope, receive, send)

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made = HttpServer(late, max_connections=2, idle_seconds=60)
    nursery.start_soon(made.run, [listener])
    with create_connection(listener.socket.getsockname()) as client:
        client.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await wait_all_tasks_blocked(0.05)
        client.setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
    await wait_all_tasks_blocked(0.05)
    assert not made._connections


async def holding(scope, receive, send):
    """Reads the whole request, and then does what its path says."""
    while (await receive()).get("more_body"):
        pass
    if scope["path"] == "/busy":
        await trio.sleep_forever()
    await send({"type": "http.response.start", "status": 200})
    for _ in range(1000 if scope["path"] == "/large" else 0):
        await send({"type": "http.response.body", "body": bytes(1 << 16), "more_body": True})
    await send({"type": "http.response.body"})


UNFINISHED = request(headers="Content-Length: 9\r\n")
UNREAD, BUSY = request("/large"), request("/busy")


@pytest.fixture
async def crowd(nursery):
    """A server for four connections, and a function that sends to it from 127.0.0.NUMBER."""
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made = HttpServer(holding, max_connections=4, max_for_client=2, idle_seconds=60)
    nursery.start_soon(made.run, [listener])
    address = listener.socket.getsockname()

    async def send(number, data):
        client = stack.enter_context(create_connection(address, 10, (f"127.0.0.{number}", 0)))
        client.send(data)
        await wait_all_tasks_blocked(0.05)
        return client

    with ExitStack() as stack:
        yield made, address[1], send


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("data", "senders"),
    [(UNFINISHED, "2233"), (UNFINISHED, "2345"), (UNREAD, "2345"), (BUSY, "2233")],
    ids=["forms of a few", "forms of many", "unread answers", "requests of a few"],
)
async def test_held_connections_lock_nobody_out(crowd, data, senders):
    made, port, send = crowd
    for number in senders:
        await send(number, data)
    assert b" 200 " in await ask(port, request())
    assert made.overloaded_at > -math.inf


@pytest.mark.release
async def test_a_flood_displaces_itself_and_no_slow_visitor(crowd):
    _, _, send = crowd
    visitor = await send(1, UNFINISHED)
    for number in "23232323":
        await send(number, UNFINISHED)
    visitor.send(b"123456789")
    assert b" 200 " in await trio.to_thread.run_sync(visitor.recv, 100)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("senders", "is_overload"), [("11", False), ("2345", True)])
async def test_requests_within_a_fair_share_are_not_ended(crowd, senders, is_overload):
    made, port, send = crowd
    for number in senders:
        await send(number, BUSY)
    assert await ask(port, request()) == b""
    assert (made.overloaded_at > -math.inf) == is_overload


@pytest.mark.release
@pytest.mark.parametrize("sent", [0, len(UNFINISHED)], ids=["a new connection", "a form"])
async def test_a_flood_of_whole_requests_displaces_no_slow_visitor(crowd, monkeypatch, sent):
    made, _, send = crowd
    monkeypatch.setattr(made, "_max_for_client", None)
    visitor = await send(1, UNFINISHED[:sent])
    for number in "2222":
        await send(number, BUSY)
    visitor.send(UNFINISHED[sent:] + b"123456789")
    assert b" 200 " in await trio.to_thread.run_sync(visitor.recv, 100)
    assert made.overloaded_at > -math.inf
