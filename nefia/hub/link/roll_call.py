"""Brings the devices back to a new hub: it calls them, and repeats what may have been lost.

A device needs three packets to get a new session:

    hub ── the call ──────────▶ device     a handshake initiation
    hub ◀── the answer ──────── device     the hub now shows a handshake
    hub ── the confirmation ──▶ device     a keepalive; only now the device drops its old session

WireGuard repeats an unanswered call after 5 s. It never repeats a confirmation, so a device that
misses it talks to the dead hub for 15 s. The roll call therefore goes through a few rounds. Each
round confirms all sessions again, which is harmless, and repeats the unanswered calls.

A repeated call cancels the previous call, whose answer may only be slow. So the pauses between the
rounds grow, no round begins while answers arrive, and the last call is left standing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.node.outages.attendance import Attendance

PAUSES_SECONDS = (0.4, 0.8, 1.6, 3.2)
"""How long the calls stand before each round. A round trip of 700 ms fits into the second pause."""
LAST_PAUSE_SECONDS = 1.0
"""The answers to the last calls get this long to be counted and confirmed."""
COUNTED_CALLS = 3
"""A device that misses this many calls is taken for away, and the failover is recorded."""
ROUNDS_SECONDS = 10.0
"""Thousands of devices that are away make the rounds long. No call is repeated after this time."""
QUIET_SECONDS = 0.2
"""After this long without an answer, no answer is waiting in the hub's queue."""
LOOK_SECONDS = 0.05
"""The pause between two readings of the link, while answers arrive."""
WINDOW = 200
"""The most calls that are under way. With 512 handshakes in its queue, the kernel assumes an attack
and rejects each answer with a cookie."""
REPEAT_BATCH = 50
"""The most calls that are repeated at once. Each takes the kernel's network lock for a while."""
ADDRESS_SECONDS = 30.0
"""How long a hub that hears nobody saves its remaining calls for the arrival of its address."""


class Link(Protocol):
    """The hub's link. Peers are named by public key. A method that fails does nothing."""

    async def peers_with_handshake(self) -> set[str]: ...

    async def send_keepalives(self, keys: Collection[str]) -> None:
        """Confirm each peer's session, or call a peer that has not been called yet."""

    async def repeat_calls(self, keys: Collection[str]) -> None:
        """Call these peers again, unless they have answered meanwhile."""


class RollCall:
    """The calls of one start of a tunnel.

    `connected` had a session with the last hub. `others` were seen before that, and are called
    once. The start itself calls all peers except those in `uncalled`.
    """

    def __init__(
        self, link: Link, clock: NodeClock, connected: Sequence[str], others: Sequence[str]
    ) -> None:
        self._link = link
        self._clock = clock
        self._connected = connected
        self._others = others
        in_order = [*connected, *others]
        self.uncalled = frozenset(in_order[WINDOW:])
        self._window = deque(in_order[:WINDOW], maxlen=WINDOW)
        """The newest calls. The hub works in order, so a device that has not answered an older call
        is away, and must not hold up the others."""
        self._answered: frozenset[str] = frozenset()
        self._active_at = clock.now()
        """When the hub has last made a call or seen a new answer."""
        self._last_answer_at: float | None = None
        """When the hub has last seen a new answer of a connected device."""
        self._has_address = trio.Event()
        self._is_counted = trio.Event()
        self._is_abandoned = False
        self._is_over = False

    async def run(self, await_later_services: Callable[[], Awaitable[None]]) -> None:
        """Call the devices. If this is cancelled, it can be run again.

        A service that starts after the tunnel may be what brings the hub's address here, as in a
        cloud. Until `await_later_services` returns, the answers may thus go to the old hub.
        """

        async def await_address() -> None:
            await await_later_services()
            self._has_address.set()

        if self._is_over:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(await_address)
            self._active_at = self._clock.now()
            if self._connected:
                await self._bring_back()
            await self._call(self._others)
            self._is_over = True
            nursery.cancel_scope.cancel()

    def abandon(self) -> None:
        """Note that the tunnel stops. An unfinished count would say nothing about the devices."""
        if not self._is_counted.is_set():
            self._is_abandoned = True
            self._is_counted.set()

    async def attendance(self, deadline: float) -> Attendance | None:
        """Wait until the devices have had their time, and return how they have answered."""
        if not self._connected:
            return None
        with self._clock.deadline_scope(deadline):
            await self._is_counted.wait()
        if self._is_abandoned:
            return None
        connected = len(self._connected)
        return Attendance(connected, connected - len(self._missing()), self._last_answer_at)

    async def _bring_back(self) -> None:
        await self._look()
        has_address = self._has_address.is_set()
        await self._save_calls_for_address()
        await self._call(self._connected)
        if not has_address:
            await self._rounds_without_address()
        await self._rounds(cut_short=trio.Event())
        self._is_counted.set()

    async def _save_calls_for_address(self) -> None:
        """A first call costs much less than a repeated call, so do not spend them all in vain."""
        if self.uncalled.isdisjoint(self._connected):
            return
        deadline = self._clock.now() + ADDRESS_SECONDS
        while not (self._answered or self._has_address.is_set()) and self._clock.now() < deadline:
            await self._look()

    async def _rounds_without_address(self) -> None:
        """The later services may have nothing to do with the address, so nothing waits for them."""
        await self._rounds(cut_short=self._has_address)
        if not self._has_address.is_set():
            await self._call(self._others)
            await self._has_address.wait()
        await self._await_quiet()
        await self._repeat_calls(self._clock.now() + ROUNDS_SECONDS)

    async def _rounds(self, cut_short: trio.Event) -> None:
        deadline = self._clock.now() + ROUNDS_SECONDS
        for calls_made, pause in enumerate(PAUSES_SECONDS, 1):
            await self._listen(pause, cut_short)
            if cut_short.is_set():
                return
            await self._await_quiet()
            # If nobody answers, the network may still be learning the hub's new place.
            if calls_made >= COUNTED_CALLS and self._answered and self._has_address.is_set():
                self._is_counted.set()
            await self._link.send_keepalives(self._answered)
            await self._repeat_calls(deadline)
        await self._listen(LAST_PAUSE_SECONDS, cut_short)
        await self._link.send_keepalives(self._answered)

    async def _call(self, keys: Sequence[str]) -> None:
        """Make the first call to each of these peers that has not had it."""
        while waiting := [key for key in keys if key in self.uncalled]:
            batch = waiting[: await self._await_room()]
            self.uncalled = self.uncalled.difference(batch)
            await self._link.send_keepalives(batch)
            self._note_calls(batch)

    async def _repeat_calls(self, deadline: float) -> None:
        missing = self._missing()
        for first in range(0, len(missing), REPEAT_BATCH):
            if self._clock.now() > deadline:
                return
            await self._await_room()
            batch = missing[first : first + REPEAT_BATCH]
            await self._link.repeat_calls(batch)
            self._note_calls(batch)

    def _note_calls(self, keys: Sequence[str]) -> None:
        self._window.extend(keys)
        self._active_at = self._clock.now()

    async def _await_room(self) -> int:
        """Wait until there is room for a batch of calls, and return for how many."""
        while (room := WINDOW - len(self._under_way())) < REPEAT_BATCH:
            await self._look()
        return room

    async def _await_quiet(self) -> None:
        while self._under_way():
            await self._look()

    async def _listen(self, seconds: float, cut_short: trio.Event) -> None:
        """Let the calls stand for this long, and note the answers."""
        deadline = self._clock.now() + seconds
        while self._clock.now() < deadline and not cut_short.is_set():
            pause = LOOK_SECONDS if self._under_way() else QUIET_SECONDS
            with self._clock.deadline_scope(min(self._clock.now() + pause, deadline)):
                await cut_short.wait()
            if self._missing():
                await self._read()

    async def _look(self) -> None:
        await sleep(self._clock, LOOK_SECONDS)
        await self._read()

    async def _read(self) -> None:
        asked_at = self._clock.now()
        new = await self._link.peers_with_handshake() - self._answered
        if new:
            self._answered |= new
            self._active_at = self._clock.now()
        elif asked_at >= self._active_at + QUIET_SECONDS:
            self._window.clear()
        if not new.isdisjoint(self._connected):
            self._last_answer_at = self._clock.now()
        if not self._missing():
            self._is_counted.set()

    def _under_way(self) -> list[str]:
        return [key for key in self._window if key not in self._answered]

    def _missing(self) -> list[str]:
        return [key for key in self._connected if key not in self._answered]
