"""Mistakes in leader placement, which leave the services down or make the leader flap."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

PREFERENCE = ("tests/raft/test_raft_preference.py",)
PLACEMENT = ("tests/node/test_node_placement.py",)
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
)
