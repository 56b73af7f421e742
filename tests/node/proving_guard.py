"""A stub guard that proves the end of its tenures, for in-memory clusters.

The real guard's `TenureProof` decides when a secret may be sent.
"""

import math
from collections.abc import Callable
from random import Random

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.commitment import SECRET_BYTES
from nefia.guard.fence_proof import TenureProof
from tests.node.service_stubs import Lives, StubGuard
from tests.simulation.proof_checkers import ProofCheckers

ENDS_AFTER = (0.002, 0.002, 0.1, 0.5, 0.5)
"""Stop times, in stop budgets. They are extreme so that a whole tenure can fit into the stop of its
predecessor."""
UNCOMMITTED_SHARE = 0.15
"""The share of tenures without a commitment, as under a guard of an older version."""


class ProvingGuard(StubGuard):
    """Stops its services within half the stop budget after its daemon dies.

    `tell` receives each secret whenever it is sent, and `on_begin` each tenure's commitment. Each
    tenure has its own `TenureProof`, as if an old guard kept running beside its successor.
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
        checkers: ProofCheckers,
        tell: Callable[[str, bytes], None],
        on_begin: Callable[[str, str], None],
    ) -> None:
        super().__init__(node, lives, names, clock)
        self._random = random
        self._nursery = nursery
        self._checkers = checkers
        self._tell = tell
        self._on_begin = on_begin
        self._proof = self._new_proof()
        self._proofs: list[TenureProof] = []
        """The proofs of all tenures of the current daemon."""

    def _new_proof(self) -> TenureProof:
        proof = TenureProof(lambda: self._random.randbytes(SECRET_BYTES))
        proof.daemon_connected()
        return proof

    async def begin(self, term: int, lease_end: float, stop_budget: float) -> str:
        await super().begin(term, lease_end, stop_budget)
        self._proof = self._new_proof()
        self._proofs.append(self._proof)
        commitment = (
            "" if self._random.random() < UNCOMMITTED_SHARE else self._proof.tenure_begins()
        )
        self._checkers.begins(self.node, term, commitment)
        self._on_begin(self.node, commitment)
        return commitment

    def require_lease(self) -> None:
        super().require_lease()
        self._checkers.serves(self.node)

    def end(self, reason: str, *, force: bool = False) -> None:
        if self.has_daemon():
            self._checkers.stops(self.node)
        if self.has_daemon() and self._back.is_set():
            self._proof.discard()
            super().end(reason, force=force)

    def lapse(self, reason: str) -> None:
        if self.has_daemon() and self._back.is_set():
            self._proof.discard()
            super().lapse(reason)

    def vanish(self) -> None:
        self._proof.discard()
        super().vanish()

    def tenure_over(self) -> None:
        self._proof.tenure_over(self.clock.now())
        self._nursery.start_soon(self._prove, self._proof)

    def disconnect(self) -> None:
        """Disconnect the guard from its live daemon. Another guard is available after `return_`."""
        self._nursery.start_soon(self._end, self._proof)
        self._stop_kept(self.clock.now())
        self._back = trio.Event()
        self._lost.set()

    def daemon_ended(self) -> None:
        self._nursery.start_soon(self._end, self._proof)
        self._stop_kept(self.clock.now())
        while self._proofs:
            proof = self._proofs.pop()
            proof.daemon_ended(self.clock.now())
            self._nursery.start_soon(self._prove, proof)

    async def _prove(self, proof: TenureProof) -> None:
        while (due := proof.due) < math.inf:
            await self.clock.sleep_until(due)
            if proof.due != due:
                return  # The change of the deadline has started another such task.
            for prove in proof.tick(self.clock.now()):
                self._checkers.proves(self.node, prove.secret)
                self._tell(self.node, prove.secret)

    async def _end(self, proof: TenureProof) -> None:
        """End the tenure of `proof`, unless it is already over."""
        await sleep(self.clock, self._random.choice(ENDS_AFTER) * self._budget)
        if self._proof is proof and self.lease_end > -math.inf:
            self.end_all()
            self._stop_kept(self.clock.now())
            self._set_lease(-math.inf)
            self.tenure_over()
