"""Mistakes in leader placement, which leave the services down or let them outlast a lease."""

from tests.mutants.mistakes import Mutant

NUMBER = 24


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(NUMBER, name, f"nefia/{file}", old, new, (f"tests/{test}",), simulated=False)


PLACEMENT_MUTANTS = (
    _mutant(
        "services: a removed service outlives the lease",
        "services/supervisor.py",
        "        for each in (*self._removed, *self.all):\n            is_kept =",
        "        for each in self.all:\n            is_kept =",
        "node/test_node_reload.py"
        "::test_a_removed_service_that_is_still_stopping_ends_with_the_tenure",
    ),
    _mutant(
        "services: a removed service outlives the others in a switchover",
        "services/supervisor.py",
        "[*self._removed, *reversed(self.all)]",
        "[*reversed(self.all)]",
        "node/test_node_slow_stops.py"
        "::test_a_switchover_lets_a_removed_service_stop_before_the_others",
    ),
    _mutant(
        "services: a node that is held starts services",
        "services/supervisor.py",
        "        if self._hold_of(each):\n",
        "        if False:\n",
        "node/test_node_reload.py::test_a_short_hold_delays_starts_and_moves_nothing",
    ),
    _mutant(
        "services: a failing service stays on its node",
        "services/reports.py",
        "each.failures >= AUTO_FAILURES",
        "False",
        "node/test_node_auto.py::test_a_node_that_cannot_start_a_service_makes_way",
    ),
    _mutant(
        "services: a failing service moves to a node that cannot run it",
        "node/placement/picture.py",
        "if it.cannot_run & self.leader.given_up",
        "if False",
        "node/test_node_cannot_run.py::test_a_failed_service_stays_until_another_node_can_run_it",
    ),
    _mutant(
        "services: two switchovers run at once",
        "node/placement/leadership_transfer.py",
        "async with self.lock.held(cause):",
        "async with SwitchoverLock().held(cause):",
        "node/test_placement_transfer.py"
        "::test_a_second_switchover_is_refused_and_does_not_disturb_the_first",
    ),
    _mutant(
        "services: a service starts without a broken one that it needs",
        "services/start_order.py",
        "if self._needs(each, earlier):",
        "if False:",
        "node/test_node_requires.py::test_a_service_that_needs_no_broken_one_runs",
    ),
    _mutant(
        "services: a broken service holds up all later ones",
        "services/start_order.py",
        "if not (each.has_failed or each.awaits_migration):",
        "if True:",
        "node/test_node_requires.py::test_a_service_that_needs_no_broken_one_runs",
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
        "roles: losing the role is recorded as a strike",
        "node/placement/member_health.py",
        "self.failure_in(report) is not None",
        "bool(report.reason)",
        "node/test_roles.py::test_the_services_follow_at_once_and_nothing_is_reported",
    ),
    _mutant(
        "roles: following the role among unfit nodes earns a back-off",
        "node/placement/leader_placement.py",
        "if health.own.lacked_role and",
        "if False and",
        "node/test_roles.py::test_a_failure_that_all_share_earns_no_back_off",
    ),
    _mutant(
        "roles: a dead node keeps the role",
        "services/checks/role.py",
        "*self._members.connected()]",
        "*self._members.members - {self._members.node_id}]",
        "node/test_role_holders.py::test_a_dead_nodes_last_report_gives_it_no_role",
    ),
)
