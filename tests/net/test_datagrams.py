"""Datagrams at the Raft address: wanted ones arrive, and the rest costs almost nothing."""

from __future__ import annotations

import socket
import time

import pytest
import trio
import trio.testing

from nefia.base.clock import TrioNodeClock
from nefia.base.system import send_datagrams
from nefia.base.text import format_address
from nefia.net.datagrams import MAX_AT_ONCE, receive_datagrams
from tests.waiting import eventually

MOST = 64


def free_port(host: str) -> int:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_wanted_datagram_arrives(host: str) -> None:
    port, heard = free_port(host), list[bytes]()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            address = format_address(host, port)
            nursery.start_soon(receive_datagrams, address, TrioNodeClock(), heard.append, MOST)
            await trio.testing.wait_all_tasks_blocked()
            assert send_datagrams(b"x" * (MOST + 1), [(host, port)]) == ""
            assert send_datagrams(b"x" * MOST, [(host, port), (host, port)]) == ""
            await eventually(lambda: len(heard) == 2)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert heard == [b"x" * MOST] * 2


def test_a_flood_has_few_turns() -> None:
    port, heard = free_port("127.0.0.1"), list[bytes]()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                receive_datagrams, f"127.0.0.1:{port}", TrioNodeClock(), heard.append, MOST
            )
            await trio.testing.wait_all_tasks_blocked()
            began = time.monotonic()
            for _ in range(200):
                send_datagrams(b"flood", [("127.0.0.1", port)])
                await trio.lowlevel.checkpoint()
            rounds = 1 + (time.monotonic() - began) / 0.005
            assert len(heard) <= rounds * MAX_AT_ONCE
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_a_port_that_is_in_use_is_an_error() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(OSError, match="in use"):
            trio.run(receive_datagrams, address, TrioNodeClock(), lambda data: None, MOST)


def test_an_unreachable_recipient_is_named() -> None:
    assert "255.255.255.255" in send_datagrams(b"x", [("255.255.255.255", 9)])
