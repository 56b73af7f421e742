"""The clocks, threads and ports that `provisioning` uses. The simulator replaces them."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial

import trio
from trio.abc import Listener, Stream

from nefia.base.clock import NodeClock, sleep
from nefia.base.threads import in_thread
from nefia.net.resolver import Resolver


class Surroundings:
    """The real machine. `clock` is monotonic, and `utc` is the wall clock."""

    def __init__(self, clock: NodeClock, resolver: Resolver | None = None) -> None:
        self.clock = clock
        self._resolver = resolver or Resolver(clock)

    def utc(self) -> datetime:
        """Read the wall clock, by which certificates and invitations expire."""
        return datetime.now(UTC)

    async def sleep(self, seconds: float) -> None:
        await sleep(self.clock, seconds)

    def move_on_after(self, seconds: float) -> trio.CancelScope:
        return self.clock.deadline_scope(self.clock.now() + seconds)

    async def in_thread[T](
        self,
        function: Callable[..., T],
        *arguments: object,
        limiter: trio.CapacityLimiter | None = None,
    ) -> T:
        """Call a function that uses the disk. Raises Permission in place of an OSError."""
        return await in_thread(function, *arguments, limiter=limiter)

    async def listen(self, host: str, port: int) -> tuple[Sequence[Listener[Stream]], int]:
        """Listen without TLS on `port`, or on any if that is taken, and return the one in use."""

        async def listen(number: int, ip: str) -> list[trio.SocketListener]:
            return await trio.open_tcp_listeners(number, host=ip)

        try:
            listeners = await self._resolver.listen(host, partial(listen, port))
        except OSError, OverflowError:
            listeners = await self._resolver.listen(host, partial(listen, 0))
        return listeners, listeners[0].socket.getsockname()[1]
