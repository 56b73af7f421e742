"""Sending one event to the leader's Reactor."""

import json
import ssl
from pathlib import Path

import pytest
import trio
from trio_websocket import ConnectionClosed, WebSocketRequest, serve_websocket

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import (
    InvalidArgument,
    NoLeader,
    NoQuorum,
    OutcomeUnknown,
    Overloaded,
    Permission,
    TLSFailed,
)
from nefia.services.reactor.sender import Sender
from tests.processes import free_ports
from tests.services.reactor.certificates import certified
from tests.services.reactor.driving import EVENT, FakeNode, reactor_config, started
from tests.waiting import LIMIT_SECONDS, eventually

TEXT = json.dumps(EVENT).encode()
TOKEN = "0123456789abcdef"


def sender(*urls: str, **options: str) -> Sender:
    return Sender(urls, TrioNodeClock(), **options)  # type: ignore[arg-type]


async def test_the_reactor_that_answers_gets_the_event() -> None:
    nobody = f"ws://127.0.0.1:{free_ports(1)[0]}"
    async with started() as stage:
        assert await sender(nobody, stage.url).send(TEXT, LIMIT_SECONDS) == stage.url
        assert len(stage.node.tasks("events")) == 1


async def test_a_former_leader_redirects_the_sender() -> None:
    async def gone(request: WebSocketRequest) -> None:
        socket = await request.accept()
        await socket.get_message()
        await socket.aclose(1012, '{"leader_id":null,"url":null}')

    async with trio.open_nursery() as nursery, started() as stage:
        server = await nursery.start(serve_websocket, gone, "127.0.0.1", 0, None)
        await sender(f"ws://127.0.0.1:{server.port}", stage.url).send(TEXT, LIMIT_SECONDS)
        assert len(stage.node.tasks("events")) == 1
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_it_is_sent_again_until_it_is_committed() -> None:
    node = FakeNode(error=NoQuorum("no majority"))
    async with started(node=node) as stage, trio.open_nursery() as nursery:
        nursery.start_soon(sender(stage.url).send, TEXT, LIMIT_SECONDS)
        await eventually(lambda: node.attempts > 1)
        node.error = None
    assert len(node.tasks("events")) == 1


@pytest.fixture
def only_pauses_take_time(mock_clock, monkeypatch):
    """With this clock, a sender gives up between two attempts, however slow the machine is."""

    async def pause(_clock, seconds):
        mock_clock.jump(seconds)
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr("nefia.services.reactor.sender.sleep", pause)
    return mock_clock


async def test_no_reactor_is_reachable(only_pauses_take_time) -> None:
    with pytest.raises(NoLeader, match="refused"):
        await sender(f"ws://127.0.0.1:{free_ports(1)[0]}").send(TEXT, 0.5)


async def test_the_outcome_is_unknown(nursery, mock_clock) -> None:
    node, mock_clock.rate = FakeNode(gate=trio.Event()), 1

    async def skip_to_the_timeout() -> None:
        await eventually(lambda: node.attempts)
        mock_clock.jump(LIMIT_SECONDS)

    nursery.start_soon(skip_to_the_timeout)
    async with started(node=node) as stage:
        with pytest.raises(OutcomeUnknown) as caught:
            await sender(stage.url).send(TEXT, LIMIT_SECONDS)
        assert "same id" in caught.value.hint


async def test_an_invalid_event() -> None:
    async with started() as stage:
        with pytest.raises(InvalidArgument, match="host") as caught:
            await sender(stage.url).send(b'{"id": "1", "type": "t"}', 5)
        assert caught.value.changed is False


async def test_the_token(tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.touch(mode=0o600)
    path.write_text(TOKEN)
    async with started(reactor_config(token_file=path)) as stage:
        with pytest.raises(Permission, match="token"):
            await sender(stage.url, token="wrong").send(TEXT, LIMIT_SECONDS)
        await sender(stage.url, token=TOKEN).send(TEXT, LIMIT_SECONDS)


async def test_tls(tmp_path: Path, only_pauses_take_time) -> None:
    files = certified(tmp_path)
    config = reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)
    async with started(config) as stage:
        clock = TrioNodeClock()
        await Sender([stage.url], clock, context=files.context).send(TEXT, LIMIT_SECONDS)


@pytest.mark.parametrize("position", range(3))
async def test_an_untrusted_certificate_is_named_among_followers(
    tmp_path: Path, only_pauses_take_time, position: int
) -> None:
    files = certified(tmp_path)
    async with started(reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)) as stage:
        urls = [f"wss://127.0.0.1:{port}" for port in free_ports(2)]
        urls.insert(position, stage.url)
        untrusting = Sender(urls, TrioNodeClock(), context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        with pytest.raises(TLSFailed, match="certificate is not trusted") as caught:
            await untrusting.send(TEXT, 0.1)
    assert all(url in caught.value.message for url in urls)


async def test_a_lack_of_room_is_no_unknown_outcome(only_pauses_take_time) -> None:
    async with started(node=FakeNode(error=Overloaded("the state is full"))) as stage:
        with pytest.raises(Overloaded, match="the state is full"):
            await sender(stage.url, f"ws://127.0.0.1:{free_ports(1)[0]}").send(TEXT, 0.2)


async def test_an_unknown_outcome_stays_unknown(only_pauses_take_time) -> None:
    async with started(node=FakeNode(error=OutcomeUnknown("no answer"), loses=True)) as stage:
        unsure = sender(stage.url)
        for error in (stage.node.error, Overloaded("too many changes wait")):
            stage.node.error = error
            with pytest.raises(OutcomeUnknown):
                await unsure.send(TEXT, 0.1)


@pytest.mark.parametrize(
    ("answer", "why"),
    [("{}", "not from a Reactor"), ("no", "not JSON"), (b'"\xff"', "not JSON")],
)
async def test_a_server_that_is_no_reactor(
    answer: str | bytes, why: str, only_pauses_take_time
) -> None:
    async def other(request: WebSocketRequest) -> None:
        socket = await request.accept()
        try:
            while True:
                await socket.get_message()
                await socket.send_message(answer)
        except ConnectionClosed:
            pass

    async with trio.open_nursery() as nursery:
        server = await nursery.start(serve_websocket, other, "127.0.0.1", 0, None)
        with pytest.raises(OutcomeUnknown, match=why):
            await sender(f"ws://127.0.0.1:{server.port}").send(TEXT, 0.3)
        nursery.cancel_scope.cancel()
