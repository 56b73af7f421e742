"""TCP connections between two hosts, to check whether they survive a failover.

One thread of this process drives both ends of all connections, which works because a socket stays
in the network namespace in which it was created. Streams are paced, so they cost little CPU.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from attrs import define, frozen

from tests.lab.hosts import Host, socket_on
from tests.opened import Opened
from tests.waiting import LIMIT_SECONDS, at_leisure

TICK_SECONDS = 0.02
PIECE = bytes(1000)
"""The data that a stream sends at each tick."""


@frozen
class Pattern:
    """Says which side sends, and whether it streams or stays idle until after the failover."""

    client_sends: bool
    streams: bool


PATTERNS = {
    "download": Pattern(client_sends=False, streams=True),
    "upload": Pattern(client_sends=True, streams=True),
    "idle, client first": Pattern(client_sends=True, streams=False),
    "idle, server first": Pattern(client_sends=False, streams=False),
}


@define
class Connection:
    """One connection. It has survived if a final message is received and answered.

    `silence` is the receiver's longest wait for data that was due, in seconds.
    """

    sender: socket.socket
    receiver: socket.socket
    streams: bool
    silence: float = 0.0
    survived: bool = False
    is_broken: bool = False
    _waits_since: float | None = None
    _has_ended: bool = False

    def tick(self, *, ending: bool) -> None:
        if self.survived or self.is_broken or not (self.streams or ending):
            return
        self._waits_since = self._waits_since or time.monotonic()
        try:
            with suppress(BlockingIOError):
                if self._has_ended:
                    self.survived = self.sender.recv(1) == b"!"
                else:
                    self.sender.send(b"?" if ending else PIECE)
                    self._has_ended = ending
            with suppress(BlockingIOError):
                if self.receiver.recv(1 << 20).endswith(b"?"):
                    self.receiver.send(b"!")
                now = time.monotonic()
                self.silence, self._waits_since = max(self.silence, now - self._waits_since), now
        except OSError:
            self.is_broken = True


class Traffic(Opened):
    """One connection of each pattern to each of `targets`, which are named server addresses."""

    def __init__(self, client: Host, server: Host, targets: Mapping[str, tuple[str, int]]) -> None:
        self._client, self._server, self._targets = client, server, targets
        self._ending = self._closing = False
        self.all: dict[tuple[str, str], Connection] = {}
        self.ports: list[int] = []
        """The client's local ports."""

    def open(self, stack: ExitStack) -> None:
        for way, target in self._targets.items():
            for name, pattern in PATTERNS.items():
                client, server = self._connect(stack, target)
                ends = (client, server) if pattern.client_sends else (server, client)
                self.all[way, name] = Connection(*ends, pattern.streams)
        ticking = stack.enter_context(ThreadPoolExecutor(1)).submit(self._tick)
        stack.callback(ticking.result)
        stack.callback(setattr, self, "_closing", True)

    def _connect(
        self, stack: ExitStack, at: tuple[str, int]
    ) -> tuple[socket.socket, socket.socket]:
        family = socket.AF_INET6 if ":" in at[0] else socket.AF_INET
        client = stack.enter_context(socket_on(self._client, family))
        with socket_on(self._server, family) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(at)
            listener.listen()
            for each in (client, listener):
                each.settimeout(LIMIT_SECONDS)
            client.connect(at)
            server = stack.enter_context(listener.accept()[0])
        for each in (client, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            each.setblocking(False)
        self.ports.append(client.getsockname()[1])
        return client, server

    def _tick(self) -> None:
        while not self._closing:
            for each in self.all.values():
                each.tick(ending=self._ending)
            time.sleep(TICK_SECONDS)

    def end(self, seconds: float = LIMIT_SECONDS) -> list[tuple[str, str]]:
        """Send the final messages. Return the connections that get no answer within `seconds`."""
        self._ending = True
        with suppress(AssertionError):
            at_leisure(
                lambda: all(c.survived or c.is_broken for c in self.all.values()), "", seconds
            )
        return [name for name, each in self.all.items() if not each.survived]
