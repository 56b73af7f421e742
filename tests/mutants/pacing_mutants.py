"""Mistakes in sending entries to some followers in batches."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

PACING = "nefia/raft/pacing.py"
TESTS = ("tests/raft/test_raft_pacing.py",)
NUMBER = 26

PACING_MUTANTS = (
    Mutant(
        NUMBER,
        "a follower that the majority needs waits for a batch",
        PACING,
        "needed = majority(voters) - (raft.node_id in voters)",
        "needed = majority(voters) - 2",
        TESTS,
    ),
    Mutant(
        NUMBER,
        "a batch waits for the next heartbeat",
        "nefia/raft/leader.py",
        "self._heartbeat_due, self.pacer.due, ",
        "self._heartbeat_due, ",
        TESTS,
    ),
    Mutant(
        NUMBER,
        "a witness is served before the successor",
        PACING,
        "raft.eligibility)[:needed]",
        "{})[:needed]",
        TESTS,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "every write waits for a batch while a follower is stalled",
        PACING,
        "return max(progress.store_seconds, waited_seconds)",
        "return progress.store_seconds",
        TESTS,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "each held entry postpones the batch",
        PACING,
        "        if self._is_empty:\n",
        "        if True:\n",
        TESTS,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a follower whose disk hangs stops applying",
        "nefia/raft/follower.py",
        "        self.defers_apply = False\n        for position",
        "        for position",
        TESTS,
        simulated=False,
    ),
)
