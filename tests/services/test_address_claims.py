"""The listener for claims, on a real packet socket."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from nefia.base.clock import TrioNodeClock
from nefia.guard.kinds.virtual_ip.announcements import ETH_ARP
from nefia.services.virtual_ip.claims import listen
from tests.lab.hosts import Host, needs_hosts
from tests.waiting import eventually

pytestmark = [pytest.mark.netns, needs_hosts]

IP = socket.inet_aton("192.0.2.10")
REQUEST = bytes.fromhex("0001 0800 06 04 0001") + bytes(6) + IP + bytes(10)


async def hear():
    heard = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen, ETH_ARP, TrioNodeClock(), heard.append)
        await wait_all_tasks_blocked()
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sender:
            for interface in ("lo", "wire"):
                sender.sendto(REQUEST, (interface, ETH_ARP, 0, 0, b"\xff" * 6))
        await eventually(lambda: heard)
        nursery.cancel_scope.cancel()
    return [(each.ip, each.interface) for each in heard]


def test_the_network_is_heard_but_not_the_renewals_of_the_lease():
    with Host() as host, ThreadPoolExecutor(1, initializer=host.move_thread_here) as there:
        host.run("sh", "-c", "ip link add eth0 up type veth peer name wire && ip link set wire up")
        assert there.submit(trio.run, hear).result() == [(IP, "eth0")]
