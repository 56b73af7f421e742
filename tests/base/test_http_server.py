"""The limits of the HTTP server, as the portal uses it."""

from contextlib import suppress

import pytest
import structlog
import trio
from starlette.responses import PlainTextResponse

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
