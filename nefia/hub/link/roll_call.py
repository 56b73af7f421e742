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

But once most devices have answered, the rest are usually lost and not slow. Two *quick* rounds then
take the place of the first. At 2 % loss, three calls leave out one device in 5,000. They usually
begin 0.2 s and 0.4 s after the first calls. Answers that still arrive put them off, but none begins
later than 0.85 s. That is 0.45 s after the first ordinary round, so a slow device loses little.

The rounds of a thousand idle devices take seconds. So the working devices have a roll call of their
own, which runs beside that of the others. It even begins while the tunnel's start is still adding
the other peers: between two batches of them, the start runs the round that is due.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol

import trio
from attrs import frozen

from nefia.base.clock import NodeClock, sleep
from nefia.node.outages.attendance import Attendance

PAUSES_SECONDS = (0.4, 0.8, 1.6, 3.2)
"""How long the calls stand before each round. A round trip of 700 ms fits into the second pause."""
QUICK_ROUNDS = 2
QUICK_PAUSE_SECONDS = 0.2
QUICK_SECONDS = 0.85
"""No quick round begins later than this after the first calls. The first ordinary round would have
begun after 0.4 s, so quick rounds delay no slow device by half a second."""
LAST_PAUSE_SECONDS = 1.0
"""The answers to the last calls get this long to be counted and confirmed."""
COUNTED_ROUNDS = 3
"""A device that misses this many rounds is taken for away, and the failover is recorded."""
ROUNDS_IN_START = 2
"""The others are kept for after a slow start, when the hub's address may only just have arrived."""
ROUNDS_SECONDS = 10.0
"""Thousands of devices that are away make the rounds long. No call is repeated after this time."""
QUIET_SECONDS = 0.2
"""After this long without an answer, no answer is waiting in the hub's queue."""
LOOK_SECONDS = 0.05
"""The pause between two readings of the link, while answers arrive."""
WINDOW = 200
"""The most calls that one roll call has under way. With 512 handshakes in its queue, the kernel
assumes an attack and rejects each answer with a cookie. wireguard-go does so at 128, but it makes
its calls one by one, and reads the answers meanwhile."""
REPEAT_BATCH = 50
"""The most calls that are repeated at once. Each takes the kernel's network lock for a while."""
ADDRESS_SECONDS = 30.0
"""How long a hub that hears nobody saves its remaining calls for the arrival of its address."""


class Link(Protocol):
    """The hub's link. Peers are named by public key.

    No method raises. If wg fails, the tunnel's regular correction of its peers finishes the job.
    """

    async def peers_with_handshake(self) -> set[str]: ...

    async def send_keepalives(self, keys: Collection[str]) -> None:
        """Confirm each peer's session, or call a peer that has not been called yet."""

    async def repeat_calls(self, keys: Collection[str]) -> None:
        """Call these peers again, unless they have answered meanwhile."""


@frozen
class Round:
    to_confirm: Collection[str]
    to_call_again: Collection[str]


class RollCalls:
    """The calls of one start of a tunnel: those of the working devices, and those of all others."""

    def __init__(
        self,
        link: Link,
        clock: NodeClock,
        connected: Sequence[str] = (),
        others: Sequence[str] = (),
        working: Sequence[str] = (),
    ) -> None:
        """See `RollCall`. Of the `working` peers, only those count that were connected."""
        self._clock = clock
        were_connected = set(connected)
        self.working = [key for key in working if key in were_connected]
        were_working = set(self.working)
        idle = [key for key in connected if key not in were_working]
        self._of_working = RollCall(link, clock, self.working, ())
        self._of_idle = RollCall(link, clock, idle, others)
        self._both = self._of_working, self._of_idle

    @property
    def uncalled(self) -> frozenset[str]:
        return self._of_working.uncalled | self._of_idle.uncalled

    async def take_due_round(self) -> Round | None:
        return await self._of_working.take_due_round()

    async def run(self, await_later_services: Callable[[], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            for each in self._both:
                nursery.start_soon(each.run, await_later_services)

    def abandon(self) -> None:
        for each in self._both:
            each.abandon()

    async def attendance(self, deadline: float) -> Attendance | None:
        """Return the sum, or None if nobody was connected, or a count is unfinished."""
        counts = []
        for each in self._both:
            if each.connected:
                count = await each.attendance(deadline)
                if count is None:
                    return None
                counts.append(count)
        return Attendance.total(counts) if counts else None


class RollCall:
    """The calls of some of a tunnel's peers.

    `connected` had a session with the last hub. `others` were seen before that, and are called
    once. The start itself calls all peers except those in `uncalled`.
    """

    def __init__(
        self, link: Link, clock: NodeClock, connected: Sequence[str], others: Sequence[str]
    ) -> None:
        self._link = link
        self._clock = clock
        self.connected = connected
        self._others = others
        in_order = [*connected, *others]
        self._own = frozenset(in_order)
        self.uncalled = frozenset(in_order[WINDOW:])
        """The peers whose turn for a first call has not come yet."""
        self._window = deque(in_order[:WINDOW], maxlen=WINDOW)
        """The newest calls. The hub works in order, so a device that has not answered an older call
        is away, and must not hold up the others."""
        self._answered: frozenset[str] = frozenset()
        self._heard = 0
        """How many peers have had a handshake, with those of the other roll call."""
        self._are_answers_arriving = False
        """The last reading has found more handshakes than the reading before it."""
        self._rounds_done = 0
        self._quick_rounds_left = QUICK_ROUNDS
        self._quick_until = math.inf
        """The first round sets it."""
        self._rounds_for_start = ROUNDS_IN_START
        self._pause_began_at: float | None = None
        """None until the start has made the first calls."""
        self._active_at = clock.now()
        """When the hub has last made a call or seen a new answer."""
        self._last_answer_at: float | None = None
        """When the hub has last seen a new answer of a connected device."""
        self._are_services_ready = trio.Event()
        self._starts_over = trio.Event()
        """Set if the hub's address seems to have just arrived. That ends the present rounds."""
        self._is_counted = trio.Event()
        """Set once the failover's record need not wait any longer."""
        self._is_abandoned = False
        self._is_over = False

    async def take_due_round(self) -> Round | None:
        """Return the round that the start must run now, since it has the link to itself.

        The start asks after each batch of peers. The first batch makes this roll call's calls.
        """
        if self._pause_began_at is None:
            self._begin_pause()
            return None
        if self._rounds_done >= self._rounds_for_start:
            return None
        is_due = self._rest_of_pause() <= 0
        may_be_quick = self._has_quick_round() and self._rest_of(QUICK_PAUSE_SECONDS) <= 0
        if self._under_way() or ((is_due or may_be_quick) and self._missing()):
            is_first_reading = not self._answered
            await self._read()
            if is_first_reading:  # Only a further reading can show that answers still arrive.
                self._active_at = self._pause_began_at
        is_quick = may_be_quick and self._hears_anybody and self._are_the_rest_lost()
        if not is_quick and (self._under_way() or not is_due):
            return None
        if not self._hears_anybody:
            # The hub's address may come with a later service, which waits for this start.
            self._rounds_for_start = 0
            return None
        due = Round(self._answered, self._missing())
        self._count_round(is_quick=is_quick)
        self._note_calls(due.to_call_again)
        return due

    async def run(self, await_later_services: Callable[[], Awaitable[None]]) -> None:
        """Call the devices. If this is cancelled, it can be run again."""
        if self._is_over:
            return
        if self._pause_began_at is None:
            self._begin_pause()
        if self.connected:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_later_services, await_later_services)
                await self._bring_back()
        await self._call(self._others)
        self._is_over = True

    def abandon(self) -> None:
        """Note that the tunnel stops. An unfinished count would say nothing about the devices."""
        if not self._is_counted.is_set():
            self._is_abandoned = True
            self._is_counted.set()

    async def attendance(self, deadline: float) -> Attendance | None:
        """Wait until the devices have had their time, and return how they have answered."""
        if not self.connected:
            return None
        with self._clock.deadline_scope(deadline):
            await self._is_counted.wait()
        if self._is_abandoned:
            return None
        connected = len(self.connected)
        return Attendance(connected, connected - len(self._missing()), self._last_answer_at)

    async def _follow_later_services(self, await_them: Callable[[], Awaitable[None]]) -> None:
        """A service that starts after the tunnel may bring the hub's address here, as in a cloud.

        The answers have then gone to the old hub. But most such services have nothing to do with
        the address, so the rounds do not wait for them.
        """
        began = self._clock.now()
        await await_them()
        were_late = self._clock.now() - began > LOOK_SECONDS
        are_most_missing = 2 * len(self._missing()) > len(self.connected)
        if were_late and are_most_missing:
            self._starts_over.set()
        self._are_services_ready.set()

    async def _bring_back(self) -> None:
        await self._save_calls_for_address()
        await self._call(self.connected)
        await self._rounds()
        while self.uncalled and not self._are_services_ready.is_set():
            await self._listen(QUIET_SECONDS)
        await self._are_services_ready.wait()
        if self._starts_over.is_set():
            self._starts_over = trio.Event()
            self._rounds_done = 0
            self._quick_rounds_left = QUICK_ROUNDS
            self._quick_until = math.inf
            await self._await_quiet()
            await self._repeat_calls(self._clock.now() + ROUNDS_SECONDS)
            await self._rounds()
        self._is_counted.set()

    async def _save_calls_for_address(self) -> None:
        """A first call costs much less than a repeated call, so do not spend them all in vain."""
        if self.uncalled.isdisjoint(self.connected):
            return
        with self._clock.deadline_scope(self._clock.now() + ADDRESS_SECONDS):
            while not (self._hears_anybody or self._are_services_ready.is_set()):
                await self._look()

    async def _rounds(self) -> None:
        deadline = self._clock.now() + ROUNDS_SECONDS
        while self._rounds_done < len(PAUSES_SECONDS):
            due_at = self._clock.now() + self._rest_of_pause()
            is_quick = await self._await_quick_round(due_at)
            if not is_quick:
                await self._listen(due_at - self._clock.now())
                await self._await_quiet()
            if self._starts_over.is_set():
                return
            self._count_round(is_quick=is_quick)
            # Both ask for the link at once, so that no batch of the other roll call comes between.
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._link.send_keepalives, self._answered)
                nursery.start_soon(self._repeat_calls, deadline)
            self._pause_began_at = self._clock.now()
            # If nobody answers, the network may still be learning the hub's new place.
            is_reachable = self._hears_anybody and self._are_services_ready.is_set()
            if self._rounds_done == COUNTED_ROUNDS and is_reachable:
                await self._await_quiet()
                self._is_counted.set()
        await self._listen(LAST_PAUSE_SECONDS)
        await self._link.send_keepalives(self._answered)

    async def _await_quick_round(self, ordinary_at: float) -> bool:
        """Return True once it is time for a quick round, or False if an ordinary round is next."""
        if not self._has_quick_round():
            return False
        await self._listen(self._rest_of(QUICK_PAUSE_SECONDS))
        while self._has_quick_round() and not self._starts_over.is_set():
            if self._are_the_rest_lost():
                return True
            if self._clock.now() >= ordinary_at:
                break
            await self._listen(min(LOOK_SECONDS, ordinary_at - self._clock.now()))
        return False

    def _has_quick_round(self) -> bool:
        return self._quick_rounds_left > 0 and self._clock.now() <= self._quick_until

    def _are_the_rest_lost(self) -> bool:
        """If many are missing, or answers arrive, the hub or the network is slow.

        Repeated calls would then cancel answers that wait in the hub's queue, and flood it.
        """
        missing = len(self._missing())
        are_few = missing <= max(1, len(self.connected) // 2)
        return not missing or (are_few and not self._are_answers_arriving)

    def _count_round(self, *, is_quick: bool) -> None:
        """Call it before the round's calls. The quick rounds together count as the first round."""
        if self._rounds_done == 0:
            assert self._pause_began_at is not None
            self._quick_until = self._pause_began_at + QUICK_SECONDS
        if is_quick:
            self._quick_rounds_left -= 1
            self._rounds_done = max(self._rounds_done, 1)
        else:
            self._rounds_done += 1

    async def _call(self, keys: Sequence[str]) -> None:
        """Make the first call to each of these peers that has not had it."""
        while not self.uncalled.isdisjoint(keys):
            await self._call_batch(keys, await self._await_room())

    async def _call_batch(self, keys: Sequence[str], most: int) -> None:
        batch = [key for key in keys if key in self.uncalled][:most]
        self.uncalled = self.uncalled.difference(batch)
        await self._link.send_keepalives(batch)
        self._note_calls(batch)

    async def _repeat_calls(self, deadline: float) -> None:
        missing = self._missing()
        for first in range(0, len(missing), REPEAT_BATCH):
            if self._clock.now() > deadline or self._starts_over.is_set():
                return
            await self._await_room()
            batch = missing[first : first + REPEAT_BATCH]
            await self._link.repeat_calls(batch)
            self._note_calls(batch)

    def _note_calls(self, keys: Collection[str]) -> None:
        self._window.extend(keys)
        self._begin_pause()

    def _begin_pause(self) -> None:
        self._active_at = self._pause_began_at = self._clock.now()

    def _rest_of_pause(self) -> float:
        """Return the seconds until the next ordinary round is due."""
        return self._rest_of(PAUSES_SECONDS[self._rounds_done])

    def _rest_of(self, pause_seconds: float) -> float:
        if self._pause_began_at is None:
            return math.inf
        return self._pause_began_at + pause_seconds - self._clock.now()

    async def _await_room(self) -> int:
        """Wait until there is room for a batch of calls, and return for how many."""
        while (room := WINDOW - len(self._under_way())) < REPEAT_BATCH:
            await self._look()
        return room

    async def _await_quiet(self) -> None:
        while self._under_way():
            await self._look()

    async def _listen(self, seconds: float) -> None:
        """Let the calls stand for this long. While the hub is idle, it calls the other peers."""
        deadline = self._clock.now() + seconds
        while self._clock.now() < deadline and not self._starts_over.is_set():
            if self.uncalled and not self._under_way():
                await self._call_batch(self._others, WINDOW)
            pause = LOOK_SECONDS if self._under_way() else QUIET_SECONDS
            with self._clock.deadline_scope(min(self._clock.now() + pause, deadline)):
                await self._starts_over.wait()
            if self._missing() or self._under_way():
                await self._read()

    async def _look(self) -> None:
        await sleep(self._clock, LOOK_SECONDS)
        await self._read()

    async def _read(self) -> None:
        asked_at = self._clock.now()
        heard = await self._link.peers_with_handshake()
        self._are_answers_arriving = len(heard) > self._heard
        self._heard = max(self._heard, len(heard))
        new = (heard & self._own) - self._answered
        if new:
            self._answered |= new
            self._active_at = self._clock.now()
        elif asked_at >= self._active_at + QUIET_SECONDS:
            self._window.clear()
        if not new.isdisjoint(self.connected):
            self._last_answer_at = self._clock.now()
        if not self._missing():
            self._is_counted.set()

    @property
    def _hears_anybody(self) -> bool:
        return self._heard > 0

    def _under_way(self) -> list[str]:
        return [key for key in self._window if key not in self._answered]

    def _missing(self) -> list[str]:
        return [key for key in self.connected if key not in self._answered]
