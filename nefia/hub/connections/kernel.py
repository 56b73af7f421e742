"""One node's use of its conntrack table. The changes are made in a thread, one after the other."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from itertools import islice

import trio

from nefia.hub.connections.connection import Connection, Path
from nefia.hub.connections.conntrack import Conntrack, changes_in
from nefia.linux.netlink import NETLINK_ROUTE, Address, Netlink

DATAGRAMS_AT_ONCE = 16
"""Each change to a thread and back may wait for a core."""


class Kernel:
    """Its methods raise OSError. A change that has begun goes on if its caller is cancelled."""

    def __init__(self) -> None:
        self._changes = trio.CapacityLimiter(1)

    async def insert(self, insertions: Callable[[], Sequence[bytes]]) -> list[int]:
        """Return an error number for each that has failed. `insertions` is called in the thread."""
        return await self._change(lambda conntrack: conntrack.insert(insertions()))

    async def delete(self, paths: Sequence[Path]) -> None:
        if paths:
            await self._change(lambda conntrack: conntrack.delete(paths))

    async def read_all(self, take: Callable[[list[Connection]], Awaitable[None]]) -> None:
        """Pass the labelled entries to `take`, a hundred or so at a time."""
        with closing(await trio.to_thread.run_sync(Conntrack)) as conntrack:
            datagrams = conntrack.dump()
            while some := await trio.to_thread.run_sync(list, islice(datagrams, DATAGRAMS_AT_ONCE)):
                for data in some:
                    await take([it for it, _ in changes_in(data) if it.is_labelled])
                    await trio.lowlevel.checkpoint()

    async def _change[T](self, change: Callable[[Conntrack], T]) -> T:
        def work() -> T:
            with closing(Conntrack()) as conntrack:
                return change(conntrack)

        return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._changes)


def own_networks(moving: frozenset[bytes]) -> frozenset[Address]:
    """Return the networks of the links that have no `moving` address. Blocks. Raises OSError."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        addresses = netlink.dump_addresses()
    shared = {each.link for each in addresses if each.ip in moving}
    own = (each for each in addresses if each.link not in shared)
    return frozenset(Address(each.network, each.prefix, link=0) for each in own)
