"""The network interfaces of this machine, as the kernel tells of each change (rtnetlink(7))."""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.guard.linux.netlink import DUMP, NETLINK_ROUTE, attributes_in, link_names, message

RETRY_SECONDS = 1.0
MAX_EVENT_BYTES = 64 * 1024

_LINK_EVENTS = 1  # RTMGRP_LINK
_NEW_LINK, _DELETE_LINK, _GET_LINK = 16, 17, 18
_MAC = 1  # IFLA_ADDRESS
_UP, _LOWER_UP = 0x1, 0x10000
_HEADER = struct.Struct("=IHHII")
_LINK = struct.Struct("=BxHiII")

_log = structlog.get_logger("nefia.services")


class Links:
    """`run` it in a nursery. `changed` is set, and replaced, when any of them may have changed."""

    def __init__(self, clock: NodeClock) -> None:
        self.changed = trio.Event()
        self.is_known = False
        """Whether the kernel has told of all that there are."""
        self._clock = clock
        self._flags: dict[str, int] = {}
        """By name and by altname."""
        self._names: dict[int, list[str]] = {}
        self._macs: dict[int, bytes] = {}
        self._untold: set[int] = set()
        """Of those, by number, the ones that the present dump has not named yet."""

    def why_down(self, name: str) -> str:
        """A clause; empty if the interface is up and has a carrier."""
        flags = self._flags.get(name)
        if flags is None:
            return f"there is no interface {name}" if self.is_known else ""
        if not flags & _UP:
            return f"the interface {name} is down"
        return "" if flags & _LOWER_UP else f"the interface {name} has no carrier"

    def name_of(self, index: int) -> str:
        """The interface's main name; "" if there is no such interface."""
        return self._names.get(index, [""])[0]

    def has(self, mac: bytes) -> bool:
        """Whether an interface of this machine has that hardware address."""
        return mac in self._macs.values()

    def notify(self) -> None:
        """Wake those that wait for `changed`."""
        self.changed.set()
        self.changed = trio.Event()

    async def run(self) -> None:
        """For ever. What the kernel could not tell, since too much happened, is asked anew."""
        while True:
            with trio.socket.from_stdlib_socket(
                socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_ROUTE)
            ) as events:
                try:
                    await events.bind((0, _LINK_EVENTS))
                    await events.send(message(_GET_LINK, DUMP, _LINK.pack(0, 0, 0, 0, 0)))
                    self._untold = {*self._names}
                    while True:
                        self._heed(await events.recv(MAX_EVENT_BYTES))
                except OSError as error:
                    if error.errno != errno.ENOBUFS:
                        _log.error("links_not_watched", reason=str(error))
                        await sleep(self._clock, RETRY_SECONDS)

    def _heed(self, data: bytes) -> None:
        for kind, body in _messages(data):
            if kind not in (_NEW_LINK, _DELETE_LINK):  # the end of the dump
                self.is_known = True
                for gone in [*self._untold]:
                    self._forget(gone)
                continue
            family, _, index, flags, _ = _LINK.unpack_from(body)
            if family != socket.AF_UNSPEC:
                continue  # what a bridge has to say of its ports
            self._forget(index)
            if kind == _NEW_LINK:
                names = self._names[index] = link_names(body[_LINK.size :])
                self._flags |= dict.fromkeys(names, flags)
                self._macs[index] = attributes_in(body[_LINK.size :]).get(_MAC, b"")
        self.notify()

    def _forget(self, index: int) -> None:
        self._untold.discard(index)
        self._macs.pop(index, None)
        for name in self._names.pop(index, ()):
            self._flags.pop(name, None)


def _messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    start = 0
    while start < len(data):
        length, kind, _, _, _ = _HEADER.unpack_from(data, start)
        yield kind, data[start + _HEADER.size : start + length]
        start += length + -length % 4
