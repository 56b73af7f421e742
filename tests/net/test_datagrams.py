"""Datagrams at the Raft address: wanted ones arrive, and the rest costs almost nothing."""

import socket

import pytest
import trio
import trio.testing

from nefia.base.clock import TrioNodeClock
from nefia.base.system import send_datagrams
from nefia.base.text import format_address
from nefia.net.datagram_keys import MAX_DATAGRAM_BYTES
from nefia.net.datagrams import MAX_AT_ONCE, PAUSE_SECONDS, DatagramPort
from tests.waiting import eventually


def free_port(host: str) -> int:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


async def listen(nursery: trio.Nursery, host: str) -> tuple[tuple[str, int], list[bytes]]:
    """Return the address of a new port, and what it has read. Only `b"member"` is authentic."""
    address, heard = (host, free_port(host)), list[bytes]()

    async def take(data: bytes) -> bool:
        heard.append(data)
        return data == b"member"

    nursery.start_soon(DatagramPort(TrioNodeClock(), take).listen, format_address(*address))
    await trio.testing.wait_all_tasks_blocked()
    return address, heard


async def deliver(data: bytes, address: tuple[str, int], count: int = 1) -> None:
    assert send_datagrams(data, [address] * count) == ""
    await trio.testing.wait_all_tasks_blocked(0.01)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_a_wanted_datagram_arrives(nursery: trio.Nursery, host: str) -> None:
    address, heard = await listen(nursery, host)
    await deliver(b"x" * (MAX_DATAGRAM_BYTES + 1), address)
    await deliver(b"x" * MAX_DATAGRAM_BYTES, address, 2)
    await eventually(lambda: len(heard) == 2)
    assert heard == [b"x" * MAX_DATAGRAM_BYTES] * 2


async def test_a_flood_has_few_turns(nursery: trio.Nursery, mock_clock) -> None:
    address, heard = await listen(nursery, "127.0.0.1")
    await deliver(b"flood", address, MAX_AT_ONCE + 10)
    await deliver(b"member", address)
    assert len(heard) <= MAX_AT_ONCE
    mock_clock.jump(PAUSE_SECONDS)
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert heard[-1] == b"member"


async def test_a_member_causes_no_pause(nursery: trio.Nursery, mock_clock) -> None:
    address, heard = await listen(nursery, "127.0.0.1")
    for _ in range(3):
        await deliver(b"member", address)
    assert len(heard) == 3


def test_an_unreachable_recipient_is_named() -> None:
    assert "255.255.255.255" in send_datagrams(b"x", [("255.255.255.255", 9)])
