"""The conditions of failover by proof (docs/design/fencing.md), each taken away.

The simulation of a cluster's failovers, or that of one guard, must notice each.
"""

from tests.mutants.mistakes import Mutant

LEADERSHIP = "nefia/services/tenure.py"
PROOF = "nefia/guard/fence_proof.py"
PROOFS = "nefia/node/fence_proofs.py"
SERVICE_LEASE = "nefia/state/cluster/service_lease.py"
TENURE = "nefia/guard/state_machine.py"
NUMBER = 19


def _of_cluster(name: str, file: str, old: str, new: str) -> Mutant:
    return Mutant(NUMBER, f"proof: {name}", file, old, new, (), simulator="proof")


def _of_guard(name: str, file: str, old: str, new: str) -> Mutant:
    tests = ("tests/guard/test_state_machine.py::test_nothing_is_violated",)
    return Mutant(NUMBER, f"proof: {name}", file, old, new, tests, simulator="guard")


PROOF_MUTANTS = (
    _of_guard(
        "the daemon is told the secret",
        PROOF,
        "return commitment_of(self._secret)",
        "return self._secret.hex()",
    ),
    _of_cluster(
        "the commitment passes for the secret",
        PROOFS,
        "shown = commitment_of(data)",
        "shown = data.hex()",
    ),
    _of_guard(
        "a guard has one secret for all its tenures",
        PROOF,
        "        self._secret = self.new_secret()\n",
        "        self._secret = secret = self.new_secret()\n"
        "        self.new_secret = lambda: secret\n",
    ),
    _of_cluster(
        "one commitment for each term",
        SERVICE_LEASE,
        "        self.term, self.held = max(self.term, command.term), True\n",
        "        if command.term == self.term:\n            return TimeOutcome()\n"
        "        self.term, self.held = max(self.term, command.term), True\n",
    ),
    _of_cluster(
        "services start before acquired is committed",
        LEADERSHIP,
        "        await self._commit(acquired)\n",
        "        with trio.move_on_after(0):\n            await self._commit(acquired)\n",
    ),
    _of_cluster(
        "acquired comes before the wait",
        LEADERSHIP,
        "                await self._turn.await_previous_tenures()\n",
        """\
                over, run = trio.Event(), type(self)._run
                async def wait():
                    await self._turn.await_previous_tenures()
                    over.set()
                async def run_later(tenure):
                    await over.wait()
                    return await run(self, tenure)
                nursery.start_soon(wait)
                self._run = run_later
                await trio.sleep(0.02)
""",
    ),
    _of_cluster(
        "a commitment outlasts an acquired without one",
        SERVICE_LEASE,
        "self._store(_COMMITMENT, commitment, now)",
        "self._store(_COMMITMENT, commitment or self.commitment, now)",
    ),
    _of_cluster(
        "the commitment is read before the own no-op is applied",
        "nefia/services/turn.py",
        "machine = await self._replica.inherited_state()",
        "machine = self._replica.applier.machine",
    ),
    _of_cluster(
        "it counts across recover",
        SERVICE_LEASE,
        "if epoch_of(self.term) == epoch_of(term) else",
        "if True else",
    ),
    Mutant(
        NUMBER,
        "proof: released counts across recover",
        SERVICE_LEASE,
        "not self.held and epoch_of(term) == epoch_of(self.term)",
        "not self.held",
        ("tests/state/test_service_lease.py::test_a_release_ends_with_its_epoch",),
        simulator="proof",
    ),
    _of_cluster(
        "it goes out while services still end",
        PROOF,
        "        if self._is_over:\n",
        "        if self._secret:\n",
    ),
    _of_guard(
        "it goes out before the clean-up",
        TENURE,
        "            stage.services.clean_up_all()\n",
        "            stage.services.clean_up_all()\n"
        "            self._proof.tenure_over(self._out.now)\n",
    ),
    _of_guard(
        "the end of the connection passes for that of the process",
        TENURE,
        '        self._end("the daemon has gone")\n',
        '        self._end("the daemon has gone")\n        self._proof.daemon_ended(now)\n',
    ),
    _of_guard(
        "it goes out while the daemon runs a service of its own",
        PROOF,
        "        self._has_daemon = True\n",
        "",
    ),
    _of_guard(
        "the end of a later daemon passes for that of the tenure's",
        PROOF,
        "        self.discard()\n        self._has_daemon = True\n",
        "        self._has_daemon = True\n",
    ),
    _of_cluster(
        "the secret of a guard that ran another tenure will do",
        PROOFS,
        "commitment not in (self._proven, *self._early)",
        "not self._proven",
    ),
)
