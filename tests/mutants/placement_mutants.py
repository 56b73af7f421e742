"""Mistakes in leader placement, which leave the services down or make the leader flap."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

NUMBER = 24


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(NUMBER, name, f"nefia/{file}", old, new, (f"tests/{test}",), simulated=False)


PLACEMENT_MUTANTS = (
    _mutant(
        "a leader hands over to who is no better",
        "node/placement/rule.py",
        "candidate.fitness > leader.fitness:",
        "candidate.fitness >= leader.fitness:",
        "node/test_rule.py",
    ),
    _mutant(
        "a priority counts at once",
        "node/placement/rule.py",
        "return max(seconds - voter.steady_seconds, NOW)",
        "return NOW",
        "node/test_rule.py",
    ),
    _mutant(
        "who could serve waits for others too",
        "raft/leader_preference.py",
        "    return not own.is_eligible and max(others, default=own) > own\n",
        "    return max(others, default=own) >= own\n",
        "raft/test_raft_preference.py",
    ),
    _mutant(
        "a drained leader starts services",
        "services/turn.py",
        "        return self._replica.raft.node_id in self._node.member_health.placement.drained\n",
        "        return False\n",
        "node/test_node_placement.py::test_drained_while_it_waits_for_a_guard",
    ),
    _mutant(
        "who fails again and again is as good as any",
        "node/placement/member_health.py",
        "        if self.suspect_seconds(node_id) > 0:\n",
        "        if False:\n",
        "node/test_node_placement.py::test_every_member_knows_why_another_is_ineligible",
    ),
    _mutant(
        "an operator's transfer is taken back for a priority",
        "node/placement/evidence.py",
        "node_id in self._health.placement.passed_over",
        "False",
        "node/test_node_resumed_placement.py::test_a_lapse_does_not_undo_a_switchover",
    ),
    _mutant(
        "a witness returns the leadership before the better server has caught up",
        "node/placement/rule.py",
        "voter.node_id == picture.onward",
        "False",
        "node/test_node_detours.py",
    ),
    _mutant(
        "a detour that fails is repeated at once",
        "node/placement/leader_placement.py",
        "self._detours.back_off()",
        "pass",
        "node/test_node_detours.py::test_a_detour_that_fails_is_repeated_ever_less",
    ),
    _mutant(
        "a weighted check that costs the leadership is no fault",
        "node/placement/records.py",
        "        if ahead:\n",
        "        if False:\n",
        "node/test_node_checks.py::test_a_flapping_check_that_moved_nothing_is_no_fault",
    ),
    _mutant(
        "services stop for a successor that lags",
        "node/cluster/followers.py",
        "        and progress.match_index >= enough\n",
        "",
        "node/test_node_placement.py::test_nothing_stops_for_a_successor_that_lags",
    ),
    _mutant(
        "services: a removed service outlives the lease",
        "services/supervisor.py",
        "        for each in (*self._removed, *self.all):\n            each.is_kept =",
        "        for each in self.all:\n            each.is_kept =",
        "node/test_node_reload.py"
        "::test_a_removed_service_that_is_still_stopping_ends_with_the_tenure",
    ),
    _mutant(
        "services: a removed service outlives a switchover",
        "services/supervisor.py",
        "(*self._removed, *reversed(self.all))",
        "reversed(self.all)",
        "node/test_node_reload.py"
        "::test_a_removed_service_that_is_still_stopping_ends_with_the_tenure",
    ),
    _mutant(
        "services: a node that is held starts services",
        "services/supervisor.py",
        "each.is_wanted and (hold :=",
        "False and (hold :=",
        "node/test_node_reload.py::test_a_short_hold_delays_starts_and_moves_nothing",
    ),
    _mutant(
        "services: a node with drift gets the services",
        "node/placement/rule.py",
        "    return without_drift\n",
        "    return able\n",
        "node/test_rule.py",
    ),
    _mutant(
        "services: a failing service stays on its node",
        "services/reports.py",
        "each.failures >= AUTO_FAILURES",
        "False",
        "node/test_node_auto.py::test_a_node_that_cannot_start_a_service_makes_way",
    ),
    _mutant(
        "services: two faults make two nodes take turns",
        "node/placement/rule.py",
        "if not there.issubset(here):",
        "if False:",
        "node/test_rule.py",
    ),
    _mutant(
        "services: the later services start without one that has never run",
        "node/placement/records.py",
        "return more.has_run and is_recorded",
        "return is_recorded",
        "node/test_node_auto.py::test_later_services_wait_for_one_that_has_never_run",
    ),
    _mutant(
        "services: a late heartbeat shortens the downtime",
        "node/outages/failovers.py",
        "max(e.now_ms for e in sightings) - max(e.seen_ms for e in sightings)",
        "min(e.now_ms - e.seen_ms for e in sightings)",
        "node/test_node_failover_record.py",
    ),
    _mutant(
        "election: a timeout voids the votes that are being stored",
        "raft/election.py",
        "if self._raft.role is not Role.PRE_CANDIDATE:",
        "if True:",
        "raft/test_raft_slow_disks.py",
    ),
    _mutant(
        "election: a slow write causes no back-off",
        "raft/election.py",
        "min(BACK_OFF_WRITES * write_seconds, limit)",
        "0.0",
        "raft/test_raft_slow_disks.py",
    ),
    _mutant(
        "election: a voter that is storing its vote helps a rival",
        "raft/election.py",
        "            and raft.durability.hard_state_is_durable\n",
        "",
        "raft/test_raft_slow_disks.py",
    ),
    _mutant(
        "slow disk: a slow leader resigns for a flapping node",
        "node/placement/rule.py",
        " if _has_recovered(voter, picture.now_ms)]",
        "]",
        "node/test_node_lasting_faults.py",
    ),
    _mutant(
        "slow disk: the lead returns to the node that has just failed",
        "node/placement/rule.py",
        "return steadier or voters",
        "return voters",
        "node/test_node_lasting_faults.py",
    ),
    _mutant(
        "slow disk: a voter that stores the term counts as silent",
        "node/placement/results.py",
        "set(filter(self._survey.hears, self._records.health.connected()))",
        "set()",
        "node/test_node_lasting_faults.py",
    ),
    _mutant(
        "slow disk: a witness waits for a stalled disk",
        "node/placement/evidence.py",
        ".difference(self._survey.own.stalled)",
        "",
        "node/test_node_lasting_faults.py",
    ),
    _mutant(
        "slow disk: a survey forgets that the disk is slow",
        "node/placement/reach.py",
        "min(self.own.sync_ms, write_ms)",
        "0",
        "node/test_node_lasting_faults.py",
    ),
    _mutant(
        "election: a witness waits for a server that cannot win",
        "raft/election.py",
        "elif self.leader_lost and",
        "elif False and",
        "raft/test_raft_preference.py",
    ),
    _mutant(
        "uplink: a route without a carrier counts",
        "hub/gateway/uplinks.py",
        "= now\n        return link.fault",
        '= now\n        return ""',
        "hub/gateway/test_uplinks.py",
    ),
    _mutant(
        "uplink: the default route hides a loss",
        "hub/gateway/uplinks.py",
        "now.is_default and not before.is_default",
        "False",
        "hub/gateway/test_uplinks.py",
    ),
    _mutant(
        "uplink: a standby misses the leader's routes",
        "hub/gateway/uplinks.py",
        " and not moves",
        "",
        "hub/gateway/test_uplinks.py",
    ),
    _mutant(
        "uplink: a switch's restart moves the services",
        "hub/gateway/uplinks.py",
        "= 1.0, 4",
        "= 1.0, 1",
        "node/test_node_uplinks.py",
    ),
)
