"""The fast path for reading a socket gives the same bytes, EOF and errors as Trio's."""

import socket
import struct

import pytest
import trio
import trio.testing

from nefia.base.streams import receive


def pair() -> tuple[trio.SocketStream, socket.socket]:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    return trio.SocketStream(trio.socket.from_stdlib_socket(ours)), theirs


async def test_waits_for_bytes_and_takes_no_more_than_asked_for() -> None:
    stream, far = pair()
    got: list[bytes | bytearray] = []

    async def read() -> None:
        got.append(await receive(stream, 3))

    async with stream, trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        assert got == []
        far.send(b"abcd")
    assert got == [b"abc"]
    far.close()


async def test_eof_is_empty_bytes() -> None:
    stream, far = pair()
    far.close()
    async with stream:
        assert await receive(stream, 10) == b""


async def test_a_reset_is_a_broken_stream() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        stream = await trio.open_tcp_stream(*server.getsockname())
        far, _ = server.accept()
    far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    far.close()
    async with stream:
        with pytest.raises(trio.BrokenResourceError):
            await receive(stream, 10)


async def test_closing_the_stream_wakes_a_waiting_reader() -> None:
    stream, far = pair()
    async with trio.open_nursery() as nursery:

        async def read() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await receive(stream, 10)

        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        await stream.aclose()
    far.close()


async def test_reading_a_closed_stream_raises() -> None:
    stream, far = pair()
    await stream.aclose()
    with pytest.raises(trio.ClosedResourceError):
        await receive(stream, 10)
    far.close()


async def test_other_streams_use_their_own_method() -> None:
    mine, theirs = trio.testing.memory_stream_pair()
    await mine.send_all(b"abc")
    assert await receive(theirs, 10) == b"abc"
