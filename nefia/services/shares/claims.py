"""Knows the shares for which this machine may still have a service's writes in its cache.

Each start of a service with `shared_data` makes a *claim* on its shares. The claim lasts until the
service has ended, and the guard has synced them (`guard.syncs`). A leader releases its tenure only
while there is no claim. For as long as an NFS share is claimed, the share fence keeps it behind its
gate (`guard.share_fence`).

    IN_USE ── the service is gone ──> SYNCING ── all are synced ──> RELEASING ──> forgotten
                                         └── one fails ──> FAILED ── a retry succeeds ──┘
"""

from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from enum import Enum, auto
from typing import Protocol

import structlog
import trio
from attrs import define, field

from nefia.api.remarks import Remark
from nefia.api.remarks.shares import ShareNotDiscarded, ShareNotFenced, ShareNotSynced
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import GuardLost, NefiaError, ServiceFailed
from nefia.config import ServiceConfig
from nefia.guard.ipc import Share, Sync, ToGuard
from nefia.guard.share_fence.protocol import View
from nefia.services.shares.fence_client import FenceClient
from nefia.services.shares.locate import Found

RETRY_SECONDS = 5.0
"""The pause before a failed sync is repeated."""
NEXT_GUARD_SECONDS = 0.1
WATCH_SECONDS = 2.0
"""The pause between the syncs that show whether a slow stop can still reach its share."""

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
    RELEASING = auto()
    """The fence lets go of the shares that no other claim needs."""


_UNDER_WAY = frozenset({_Phase.SYNCING, _Phase.RELEASING})


@define(eq=False)
class _Claim:
    service: str
    """Empty if an earlier daemon has left the claim."""
    shares: tuple[Share, ...]
    tenure: int
    """The value of `ShareClaims._tenure` when it was made."""
    phase: _Phase = _Phase.IN_USE
    failure: ShareNotSynced | None = None
    risks: list[ShareNotFenced] = field(factory=list)


async def _no_shares(_service: ServiceConfig) -> Sequence[Found]:
    return ()


class ShareClaims:
    """The claims of one daemon. `run` has to run. `locate` raises NefiaError."""

    def __init__(
        self,
        guard: Syncer,
        clock: NodeClock,
        locate: Callable[[ServiceConfig], Awaitable[Sequence[Found]]] = _no_shares,
        fence: FenceClient | None = None,
    ) -> None:
        self._guard = guard
        self._clock = clock
        self._locate = locate
        self._fence = fence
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
            found = await self._locate(service)
        except NefiaError as error:
            raise ServiceFailed(f"its share cannot be found: {error.message}") from None
        if not found:
            return ()
        claim = _Claim(service.name, tuple(each.share for each in found), self._tenure)
        self._claims.append(claim)
        self._notify()
        for each in found:
            if reason := each.why_exposed or await self._put_behind_gate(each):
                _log.warning("share_not_fenced", share=each.share.mount_point, reason=reason)
                claim.risks.append(ShareNotFenced(each.share.mount_point, reason))
        return claim.shares

    async def _put_behind_gate(self, found: Found) -> str:
        """Return why this machine cannot do that, or "". Raises ServiceFailed."""
        if self._fence is None or not found.needs_gate:
            return ""
        answer = await self._fence.hold(found.share)
        if answer.error:
            raise ServiceFailed(f"{found.share.mount_point} is not fenced yet: {answer.error}")
        return answer.unfit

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

    def seen(self, view: View) -> None:
        """Note what the node knows of the cluster's tenures, in whichever role."""
        if self._fence is not None:
            self._fence.seen(view)

    def renew(self, view: View, end: float) -> None:
        """Let writes pass until `end`. Only a leader that knows all earlier tenures may call it."""
        if self._fence is not None:
            self._fence.renew(view, end)

    async def failure(self) -> str:
        """Wait until a sync fails for a service of the current tenure, and return the reason.

        An older failure ends no tenure. While a server is down, none would last otherwise.
        """
        while not self._failure:
            await self._next_change()
        return self._failure

    async def watch_stop(self) -> None:
        """Have `failure` return if a planned stop hangs on a fenced share. Run until cancelled.

        A database that is cut off from its share would otherwise keep the next leader waiting for
        its whole `stop_timeout`. Behind the gate, it can be killed as after a lost lease.
        """
        while self._fence is not None:
            await sleep(self._clock, WATCH_SECONDS)
            for share in self._fence.held:
                users = (claim for claim in self._claims if claim.phase is _Phase.IN_USE)
                if not any(share in claim.shares for claim in users):
                    continue
                if error := await self._ask_guard(share, is_in_use=True):
                    _log.error("share_not_synced", share=share.mount_point, error=error)
                    self._failure = ShareNotSynced(share.mount_point, error).fact()
                    self._changed.set()

    async def wait_for_syncs(self) -> None:
        """Wait until the sync of each service that has ended has succeeded or failed."""
        while any(claim.phase in _UNDER_WAY for claim in self._claims):
            await self._next_change()

    @property
    def are_settled(self) -> bool:
        """True if the cache has no write of any service."""
        return not self._claims

    def awaits_sync(self, name: str) -> bool:
        """Return True if only a sync is left of a service that has not started again."""
        phases = {claim.phase for claim in self._claims if claim.service == name}
        return bool(phases & _UNDER_WAY) and _Phase.IN_USE not in phases

    def remarks(self) -> list[Remark]:
        risks = {risk.path: risk for claim in self._claims for risk in claim.risks}
        if fault := self._undiscarded():
            return [*risks.values(), fault]
        failures = {it.failure.path: it.failure for it in self._claims if it.failure}
        return [*risks.values(), *failures.values()]

    def why_blocked(self) -> str:
        """Return why no service could use its share on this node, or ""."""
        if self._fence is not None and self._fence.is_silent:
            return "its share fence does not answer, so its gate to NFS is shut"
        return fault.fact() if (fault := self._undiscarded()) else ""

    def _undiscarded(self) -> ShareNotDiscarded | None:
        if self._fence is None or not self._fence.failure:
            return None
        paths = tuple(each.mount_point for each in self._fence.held)
        return ShareNotDiscarded(paths, self._fence.failure)

    # The syncs.

    async def run(self) -> None:
        """See each sync through, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._fence is not None:
                nursery.start_soon(self._fence.run, self.inherit)
            while True:
                while self._unattended:
                    nursery.start_soon(self._settle, self._unattended.pop())
                await self._next_change()

    async def _settle(self, claim: _Claim) -> None:
        while failure := await self._sync(claim):
            if claim.failure is None:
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
        claim.phase = _Phase.RELEASING
        for share in claim.shares:
            if error := await self._release(share):
                return ShareNotSynced(share.mount_point, error)
        return None

    async def _release(self, share: Share) -> str:
        users = (claim for claim in self._claims if claim.phase is not _Phase.RELEASING)
        if self._fence is None or any(share in claim.shares for claim in users):
            return ""
        return await self._fence.release(share)

    async def _ask_guard(self, share: Share, *, is_in_use: bool = False) -> str:
        while True:
            await self._guard.available()
            try:
                return await self._guard.ask(lambda seq: Sync(seq, share, is_in_use))
            except GuardLost:
                await sleep(self._clock, NEXT_GUARD_SECONDS)

    def _notify(self) -> None:
        self._changed.set()
        self._guard.on_remains()

    async def _next_change(self) -> None:
        if self._changed.is_set():
            self._changed = trio.Event()
        await self._changed.wait()
