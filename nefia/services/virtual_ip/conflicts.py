"""Follows each machine that has claimed a virtual IP of this node, until the conflict is over.

Neighbours believe the last claim, and the other machine may have captured some by unicast. So it is
probed, and once it is silent this node has the last word. Two owners that both answer probes never
get there, and only defend their address as rarely as RFC 5227 allows.

A member's conflict needs nobody's attention once it is over. Any other machine may come back, so
its warning stays for a while.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeAlias

import structlog
import trio
from attrs import define

from nefia.api.remarks.virtual_ips import AddressConflict
from nefia.base.clock import NodeClock, sleep
from nefia.linux.netlink import unpacked
from nefia.services.virtual_ip.claims import Claim

WARNING_SECONDS = 300.0
MAX_CONFLICTS = 8
SILENT_PROBES = 3
"""A machine that has not answered this many probes has given the address up."""
FIRST_PROBE_SECONDS = 0.1
LAST_PROBE_SECONDS = 1.0
PROBE_SLOWDOWN = 0.025
"""The pause between probes is this fraction of the conflict's age, within the two limits above."""
MAX_LAST_WORDS = 3
"""The limit for one machine, which may answer each announcement but no probe."""
ASK_AGAIN_SECONDS = 1.0

IsMember: TypeAlias = Callable[[bytes], Awaitable[bool | None]]
"""Says whether a MAC address is a member's. None means that a member could not be asked."""

_log = structlog.get_logger("nefia.services")


@define(eq=False)
class _Conflict:
    claim: Claim
    """The first claim since the machine was last silent. Its address is the one to probe."""
    claimed_at: float
    """The time of the latest claim."""
    is_open: bool = False
    """The machine is being probed."""
    is_foreign: bool = False
    """Every member has denied that it is the machine."""
    last_words: int = 0

    @property
    def remark(self) -> AddressConflict:
        claim = self.claim
        return AddressConflict(unpacked(claim.ip), claim.mac.hex(":"), claim.interface)


class Conflicts:
    """The recent conflicts. `last_word` announces all virtual IPs that this node holds."""

    def __init__(self, clock: NodeClock, last_word: Callable[[], None]) -> None:
        self._clock = clock
        self._last_word = last_word
        self._by_mac: dict[bytes, _Conflict] = {}
        self._closed = trio.Event()

    def remarks(self) -> list[AddressConflict]:
        return [each.remark for each in self._recent().values()]

    def _recent(self) -> dict[bytes, _Conflict]:
        since = self._clock.now() - WARNING_SECONDS
        self._by_mac = {mac: e for mac, e in self._by_mac.items() if e.claimed_at > since}
        return self._by_mac

    def note(self, claim: Claim, probe: Callable[[], None], nursery: trio.Nursery) -> None:
        """Note a claim. Unless its sender is being probed, begin that in `nursery`."""
        now = self._clock.now()
        recent = self._recent()
        conflict = recent.get(claim.mac)
        if conflict is None:
            if len(recent) >= MAX_CONFLICTS:
                return
            conflict = recent[claim.mac] = _Conflict(claim, now)
            _log.error("address_conflict", what=str(conflict.remark))
        conflict.claimed_at = now
        if not conflict.is_open:
            conflict.claim = claim
            conflict.is_open = True
            nursery.start_soon(self._outlast, conflict, probe)

    async def _outlast(self, conflict: _Conflict, probe: Callable[[], None]) -> None:
        """Probe the other machine until it is silent, and then have the last word."""
        began = self._clock.now()
        unanswered = 0
        try:
            while unanswered < SILENT_PROBES:
                asked_at = self._clock.now()
                with suppress(OSError):  # No announcement would get through either.
                    probe()
                seconds = max(FIRST_PROBE_SECONDS, PROBE_SLOWDOWN * (asked_at - began))
                await sleep(self._clock, min(seconds, LAST_PROBE_SECONDS))
                unanswered = 0 if conflict.claimed_at >= asked_at else unanswered + 1
            if conflict.last_words < MAX_LAST_WORDS:
                conflict.last_words += 1
                self._last_word()
        except trio.Cancelled:
            self._last_word()  # If the lease has only lapsed, it is sent when the lease returns.
            raise
        finally:
            conflict.is_open = False
            self._closed.set()

    async def forget_members(self, is_member: IsMember) -> None:
        """End the warnings about members whose conflicts are over, until cancelled."""
        while True:
            await self._closed.wait()
            self._closed = trio.Event()
            for mac, conflict in [*self._recent().items()]:
                if conflict.is_open or conflict.is_foreign:
                    continue
                answer = await is_member(mac)
                conflict.is_foreign = answer is False
                if answer is None:
                    self._closed.set()
                elif answer and not conflict.is_open:
                    self._by_mac.pop(mac, None)
                    _log.info("address_conflict_over", mac=mac.hex(":"))
            await sleep(self._clock, ASK_AGAIN_SECONDS)
