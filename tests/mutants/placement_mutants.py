"""Mistakes in leader placement, which leave the services down or make the leader flap."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

PREFERENCE = ("tests/raft/test_raft_preference.py",)
PLACEMENT = ("tests/node/test_node_placement.py",)
NODE = "tests/node/test_node_"
NUMBER = 24

PLACEMENT_MUTANTS = (
    Mutant(
        NUMBER,
        "a leader hands over to who is no better",
        "nefia/raft/leader_preference.py",
        "other.eligibility.ability > leader.ability]",
        "other.eligibility.ability >= leader.ability]",
        PREFERENCE,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a priority counts at once",
        "nefia/raft/leader_preference.py",
        "        and other.steady_seconds >= other.patience_seconds\n",
        "",
        PREFERENCE,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "who could serve waits for others too",
        "nefia/raft/leader_preference.py",
        "    return not own.is_eligible and max(others, default=own) > own\n",
        "    return max(others, default=own) >= own\n",
        PREFERENCE,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a drained leader starts services",
        "nefia/services/tenure.py",
        "        return self._replica.raft.node_id in self._node.member_health.placement.drained\n",
        "        return False\n",
        PLACEMENT,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "who fails again and again is as good as any",
        "nefia/node/placement/member_health.py",
        "        if self.suspect_seconds(node_id) > 0:\n",
        "        if False:\n",
        PLACEMENT,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "an operator's transfer is taken back for a priority",
        "nefia/node/placement/leader_placement.py",
        "        if voter in placement.passed_over:\n            return math.inf\n",
        "",
        PLACEMENT,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services stop for a successor that lags",
        "nefia/node/cluster/followers.py",
        "        and progress.match_index >= enough\n",
        "",
        PLACEMENT,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: a removed service outlives the lease",
        "nefia/services/supervisor.py",
        "        for each in (*self._removed, *self.all):\n            if not each.is_external:\n",
        "        for each in self.all:\n            if not each.is_external:\n",
        (f"{NODE}reload.py",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: a removed service outlives a switchover",
        "nefia/services/supervisor.py",
        "(*self._removed, *reversed(self.all))",
        "reversed(self.all)",
        (f"{NODE}reload.py",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: a node that is held starts services",
        "nefia/services/supervisor.py",
        "each.is_wanted and (hold :=",
        "False and (hold :=",
        (f"{NODE}reload.py",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: a node with drift gets the services",
        "nefia/node/placement/leader_placement.py",
        "            candidates = without_drift\n",
        "            pass\n",
        (f"{NODE}drift.py",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: a failing service stays on its node",
        "nefia/services/tenure.py",
        "each.failures >= AUTO_FAILURES",
        "False",
        (f"{NODE}auto.py",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: two faults make two nodes take turns",
        "nefia/node/placement/leader_placement.py",
        "return there < here and not",
        "return not",
        (f"{NODE}auto.py",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "services: a late heartbeat shortens the downtime",
        "nefia/node/placement/failovers.py",
        "max(e.now_ms for e in sightings) - max(e.seen_ms for e in sightings)",
        "min(e.now_ms - e.seen_ms for e in sightings)",
        (f"{NODE}failover_record.py",),
        simulated=False,
    ),
)
