"""Knows the shares for which this machine may still have a service's writes in its cache.

Each start of a service with `shared_data` makes a *claim* on its shares. The claim lasts until the
service has ended, and the guard has synced them (`guard.syncs`). A leader releases its tenure only
while there is no claim.

    IN_USE ── the service is gone ──> SYNCING ── all are synced ──> forgotten
                                         └── one fails ──> FAILED ── a retry succeeds ──┘
"""

from collections.abc import Awaitable, Callable, Container, Iterable
from enum import Enum, auto
from typing import Protocol

import structlog
import trio
from attrs import define

from nefia.api.remarks import Remark
from nefia.api.remarks.shares import ShareNotSynced
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import GuardLost, NefiaError, ServiceFailed
from nefia.base.threads import in_thread
from nefia.config import ServiceConfig
from nefia.guard.ipc import Share, Sync, ToGuard
from nefia.services.shares.locate import shares_of

RETRY_SECONDS = 5.0
"""The pause before a failed sync is repeated."""
NEXT_GUARD_SECONDS = 0.1
MAX_LOOKS = 8
"""The most threads that may wait for shares that hang. Each attempt to start can leave one."""

_log = structlog.get_logger("nefia.services")


class Syncer(Protocol):
    """The part of the guard's client that syncs."""

    on_remains: Callable[[], None]

    async def ask(self, make: Callable[[int], ToGuard]) -> str: ...
    async def available(self) -> None: ...
    async def lost(self) -> GuardLost: ...


class _Phase(Enum):
    IN_USE = auto()
    SYNCING = auto()
    FAILED = auto()


@define(eq=False)
class _Claim:
    service: str
    """Empty if an earlier daemon has left the claim."""
    shares: tuple[Share, ...]
    tenure: int
    """The value of `ShareClaims._tenure` when it was made."""
    phase: _Phase = _Phase.IN_USE
    failure: ShareNotSynced | None = None


class ShareClaims:
    """The claims of one daemon. `run` has to run."""

    def __init__(
        self,
        guard: Syncer,
        clock: NodeClock,
        locate: Callable[[ServiceConfig], Awaitable[tuple[Share, ...]]] | None = None,
    ) -> None:
        self._guard = guard
        self._clock = clock
        self._locate = locate or self._locate_in_thread
        self._looks = trio.CapacityLimiter(MAX_LOOKS)
        self._claims: list[_Claim] = []
        self._unattended: list[_Claim] = []
        """The claims whose sync has no task yet."""
        self._tenure = 0
        """Counts this daemon's tenures."""
        self._failure = ""
        """The first failure of a claim that the current tenure has made."""
        self._changed = trio.Event()

    # A service's start and end.

    async def claim(self, service: ServiceConfig) -> tuple[Share, ...]:
        """Return the shares of a service that is about to start. Raises ServiceFailed."""
        if not service.declared.shared_data:
            return ()
        try:
            shares = await self._locate(service)
        except NefiaError as error:
            raise ServiceFailed(f"its share cannot be found: {error.message}") from None
        if shares:
            self._claims.append(_Claim(service.name, shares, self._tenure))
            self._notify()
        return shares

    async def _locate_in_thread(self, service: ServiceConfig) -> tuple[Share, ...]:
        return await in_thread(shares_of, service, limiter=self._looks)

    def service_ended(self, name: str) -> None:
        for claim in self._claims:
            if claim.service == name and claim.phase is _Phase.IN_USE:
                self._begin_sync(claim)

    def all_ended(self, *, but: Container[str]) -> None:
        """A start may have made its claim, and then have been cancelled."""
        for claim in self._claims:
            if claim.service not in but and claim.phase is _Phase.IN_USE:
                self._begin_sync(claim)

    def inherit(self, shares: Iterable[Share]) -> None:
        """Take over the shares that the services of an earlier daemon have left unsynced."""
        claimed = {share for claim in self._claims for share in claim.shares}
        if new := tuple(share for share in shares if share not in claimed):
            self._claims.append(claim := _Claim("", new, tenure=-1))
            self._begin_sync(claim)

    def _begin_sync(self, claim: _Claim) -> None:
        claim.phase = _Phase.SYNCING
        self._unattended.append(claim)
        self._changed.set()

    # The tenure.

    def tenure_begins(self) -> None:
        self._tenure += 1
        self._failure = ""

    async def failure(self) -> str:
        """Wait until a sync fails for a service of the current tenure, and return the reason.

        An older failure ends no tenure. While a server is down, none would last otherwise.
        """
        while not self._failure:
            await self._next_change()
        return self._failure

    async def wait_for_syncs(self) -> None:
        """Wait until the sync of each service that has ended has succeeded or failed."""
        while any(claim.phase is _Phase.SYNCING for claim in self._claims):
            await self._next_change()

    @property
    def are_settled(self) -> bool:
        """True if the cache has no write of any service."""
        return not self._claims

    def awaits_sync(self, name: str) -> bool:
        """Return True if only a sync is left of a service that has not started again."""
        phases = {claim.phase for claim in self._claims if claim.service == name}
        return _Phase.SYNCING in phases and _Phase.IN_USE not in phases

    def remarks(self) -> list[Remark]:
        return list({it.failure.path: it.failure for it in self._claims if it.failure}.values())

    # The syncs.

    async def run(self) -> None:
        """See each sync through, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                while self._unattended:
                    nursery.start_soon(self._settle, self._unattended.pop())
                await self._next_change()

    async def _settle(self, claim: _Claim) -> None:
        while failure := await self._sync(claim):
            if claim.phase is _Phase.SYNCING:
                _log.error("share_not_synced", share=failure.path, error=failure.error)
                if claim.tenure == self._tenure:
                    self._failure = self._failure or failure.fact()
            claim.phase = _Phase.FAILED
            claim.failure = failure
            self._notify()
            if self._is_covered(claim):
                break
            with self._clock.deadline_scope(self._clock.now() + RETRY_SECONDS):
                await self._guard.lost()  # The next guard has to know before it proves anything.
        self._claims.remove(claim)
        self._notify()

    def _is_covered(self, claim: _Claim) -> bool:
        """Return True if other claims retry the same shares. That bounds the failed claims."""
        failed = (it for it in self._claims if it.phase is _Phase.FAILED and it is not claim)
        return {*claim.shares} <= {share for each in failed for share in each.shares}

    async def _sync(self, claim: _Claim) -> ShareNotSynced | None:
        for share in claim.shares:
            if error := await self._ask_guard(share):
                return ShareNotSynced(share.mount_point, error)
        return None

    async def _ask_guard(self, share: Share) -> str:
        while True:
            await self._guard.available()
            try:
                return await self._guard.ask(lambda seq: Sync(seq, share))
            except GuardLost:
                await sleep(self._clock, NEXT_GUARD_SECONDS)

    def _notify(self) -> None:
        self._changed.set()
        self._guard.on_remains()

    async def _next_change(self) -> None:
        if self._changed.is_set():
            self._changed = trio.Event()
        await self._changed.wait()
