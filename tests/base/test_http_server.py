"""The limits of the HTTP server, as the portal uses it."""

import struct
from contextlib import suppress
from socket import SO_LINGER, SOL_SOCKET, create_connection

import pytest
import structlog
import trio
from starlette.responses import PlainTextResponse
from trio.testing import wait_all_tasks_blocked

from nefia.base.http_server import HttpServer
from nefia.portal import server

pytestmark = pytest.mark.timeout(30)


async def app(scope, receive, send):
    if scope["path"] != "/":
        raise ValueError(scope["path"])
    await PlainTextResponse(f"from {scope['client'][0]}.")(scope, receive, send)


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
