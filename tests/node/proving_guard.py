"""A guard that proves the end of its tenures, for whole clusters in memory.

When its secrets may go out is decided by the real guard's `TenureProof`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from random import Random

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.commitment import SECRET_BYTES
from nefia.guard.fence_proof import TenureProof
from tests.node.service_stubs import Lives, StubGuard

ENDS_AFTER = (0.002, 0.002, 0.1, 0.5, 0.5)
"""In stop budgets. The extremes: a whole tenure has to fit into the end of the one before."""
PLEDGELESS = 0.15
"""Of the tenures: those of guards of an older version."""


class ProvingGuard(StubGuard):
    """After its daemon's death it ends its services within half of the stop budget.

    `tell` is given each secret, as often as it is sent; `on_begin` each tenure's pledge. Each
    tenure has a `TenureProof` of its own, as if each guard outlived the one that it follows.
    """

    def __init__(
        self,
        node: str,
        lives: Lives,
        names: tuple[str, ...],
        clock: NodeClock,
        *,
        random: Random,
        nursery: trio.Nursery,
        tell: Callable[[str, bytes], None],
        on_begin: Callable[[str, str], None],
    ) -> None:
        super().__init__(node, lives, names, clock)
        self._random = random
        self._nursery = nursery
        self._tell = tell
        self._on_begin = on_begin
        self._proof = self._new_proof()
        self._proofs: list[TenureProof] = []
        """Of all tenures of the present daemon."""

    def _new_proof(self) -> TenureProof:
        proof = TenureProof(lambda: self._random.randbytes(SECRET_BYTES))
        proof.daemon_connected()
        return proof

    async def begin(self, term: int, lease_end: float, stop_budget: float) -> str:
        await super().begin(term, lease_end, stop_budget)
        self._proof = self._new_proof()
        self._proofs.append(self._proof)
        pledge = "" if self._random.random() < PLEDGELESS else self._proof.tenure_begins()
        self._on_begin(self.node, pledge)
        return pledge

    def end(self, reason: str) -> None:
        if self.has_daemon() and self._back.is_set():
            self._proof.discard()
            super().end(reason)

    def vanish(self) -> None:
        self._proof.discard()
        super().vanish()

    def tenure_over(self) -> None:
        self._proof.tenure_over(self.clock.now())
        self._nursery.start_soon(self._prove, self._proof)

    def cut_off(self) -> None:
        """The daemon lives, but its guard has lost it; another may be had after `return_`."""
        self._nursery.start_soon(self._end, self._proof)
        self._back = trio.Event()
        self._lost.set()

    def daemon_ended(self) -> None:
        self._nursery.start_soon(self._end, self._proof)
        while self._proofs:
            proof = self._proofs.pop()
            proof.daemon_ended(self.clock.now())
            self._nursery.start_soon(self._prove, proof)

    async def _prove(self, proof: TenureProof) -> None:
        while (due := proof.due) < math.inf:
            await self.clock.sleep_until(due)
            if proof.due != due:
                return  # whatever has moved it has begun another of these
            for prove in proof.tick(self.clock.now()):
                self._tell(self.node, prove.secret)

    async def _end(self, proof: TenureProof) -> None:
        """The tenure that `proof` is for, if it is not over yet."""
        await sleep(self.clock, self._random.choice(ENDS_AFTER) * self._budget)
        if self._proof is proof and self.lease_end > -math.inf:
            self.end_all()
            self._set_lease(-math.inf)
            self.tenure_over()
