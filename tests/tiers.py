"""Sorts each test into the landing check or into a stage of `nox -s release`.

    markers                         run by
    neither slow nor release        scripts/test
    slow, not realtime              scripts/test --slow
    slow and realtime               scripts/test --realtime
    release                         nox -s release

.ci/run runs the first three. A test may carry these markers itself. The lists here add them to the
tests whose ids, below tests/, begin with an entry.
"""

from __future__ import annotations

REALTIME = (
    "cli/test_cli_bench.py",
    "cli/test_completion.py::test_fish_",
    "cli/test_completion.py::test_zsh_",
    "cli/test_dev.py::test_a_daemon_that_cannot_start",
    "daemon/http/test_alert_rules.py",
    "daemon/http/test_page.py",
    "daemon/test_embedding.py",
    "disturbed/",
    "end_to_end/",
    "guard/test_address",
    "guard/test_cgroups.py",
    "guard/test_fence_proof.py",
    "guard/test_frozen_guard.py",
    "guard/test_guard_unit.py",
    "guard/test_kept.py",
    "guard/test_kernel_",
    "guard/test_kill_timer.py",
    "guard/test_loop.py",
    "guard/test_tunnel_source.py",
    "guard/test_watchdog.py",
    "guard/test_wireguard.py",
    "kernel/",
    "net/test_net_tcp.py::test_a_stopped_process",
    "net/test_net_tcp.py::test_kill_9",
    "node/test_node_flows.py",
    "services/test_conntrackd_names.py",
    "services/test_factory.py",
    "services/test_guard_",
    "services/test_kept_client.py",
    "services/test_promotions.py",
    "simulation/test_pool.py",
    "simulation/test_run.py",
)
"""These wait for real processes or the kernel, as do all tests marked `end_to_end` or `netns`.
Only those in `SMOKE` belong to the landing check."""

FAILOVER = "end_to_end/test_failover.py::test_a_killed_leader_is_replaced"
"""The one test on real time in the quick suite."""

SMOKE = (
    "end_to_end/test_access.py::test_a_contractor_reaches",
    "end_to_end/test_smoke.py",
    "releases/test_clusters.py",
    "releases/test_hubs.py",
    "test_surface.py",
)
"""A kill, a freeze, a cut, a virtual IP, a tunnel, an access rule, the portal and the releases."""

SLOW = (
    "daemon/test_config_push.py",
    "daemon/test_invitations.py",
    "daemon/test_joined_node.py",
    "grants/",
    "model/",
    "mutants/",
    "net/test_net_calls.py",
    "node/",
    "release_check/",
    "releases/test_fixtures.py",
    "releases/test_migration.py",
    "simulation/",
    "storage/",
    "test_layers.py",
    "tls/test_ca_rotation.py",
    "tls/test_renewal.py",
)
"""The quick suite leaves these to the rest of the landing check."""

RELEASE = (
    "admin/test_admin_parameters.py::test_both_decoders_agree_on_each_value",
    "cli/test_cli_backup",
    "daemon/test_config_push.py::test_a_push_and_the_nodes_that_join",
    "fuzz/",
    "model/test_model.py::test_a_search_that_is_cut_off",
    "mutants/test_kills.py",
    "net/test_net_mesh.py::test_a_peer_that_ends_every",
    "net/test_net_mesh.py::test_two_nodes_that_reject",
    "node/push/",
    "node/test_node_addresses.py",
    "node/test_node_application.py",
    "node/test_node_auto.py",
    "node/test_node_checks.py",
    "node/test_node_clock_skew.py",
    "node/test_node_compatibility.py",
    "node/test_node_detours.py",
    "node/test_node_discovery.py",
    "node/test_node_drift.py",
    "node/test_node_events.py",
    "node/test_node_failover.py::test_a_leader_that_leaves_costs",
    "node/test_node_failover.py::test_a_leader_whose_disk_hangs",
    "node/test_node_failover_record.py",
    "node/test_node_history.py",
    "node/test_node_installs.py",
    "node/test_node_lasting_faults.py::test_a_slow_",
    "node/test_node_lasting_faults.py::test_a_witness_waits_for_a_slow",
    "node/test_node_lasting_faults.py::test_survivors_with_slow_disks",
    "node/test_node_leadership.py::test_leadership_scopes_never_overlap",
    "node/test_node_losses.py::test_the_last_holder_of_committed",
    "node/test_node_membership.py",
    "node/test_node_pause.py",
    "node/test_node_placement.py",
    "node/test_node_proofs.py",
    "node/test_node_queue.py",
    "node/test_node_random.py",
    "node/test_node_releases.py",
    "node/test_node_reload.py",
    "node/test_node_results.py",
    "node/test_node_shared_failures.py",
    "node/test_node_snapshots.py::test_a_node_that_missed_many",
    "node/test_node_snapshots.py::test_days_of",
    "node/test_node_stalled_status.py",
    "node/test_node_standbys.py",
    "node/test_node_state_limit.py",
    "node/test_node_stuck.py",
    "node/test_node_time.py",
    "node/test_node_workers.py",
    "simulation/test_core.py::test_a_seed_is_deterministic",
    "simulation/test_core.py::test_all_properties_hold[2]",
    "simulation/test_core.py::test_all_properties_hold[3]",
    "simulation/test_corruptions.py",
    "simulation/test_daemon.py::test_a_seed_is_deterministic",
    "simulation/test_daemon.py::test_all_properties_hold[1]",
    "simulation/test_daemon.py::test_all_properties_hold[2]",
    "simulation/test_daemon.py::test_all_properties_hold[3]",
    "simulation/test_daemon.py::test_another_seed",
    "simulation/test_daemon.py::test_the_state_does_not",
    "simulation/test_daemon.py::test_workers_keep",
    "simulation/test_hostile",
    "simulation/test_late_renewal.py",
    "simulation/test_provisioning.py::test_all_",
    "simulation/test_wrong_clocks.py",
    "state/test_footprint.py",
    "state/test_model.py::test_behaviour_with_",
    "storage/recovery/test_execute.py::test_a_crash_at_any_step",
    "storage/test_file_store.py::test_any_failure_at_opening",
    "storage/test_store_equivalence.py",
    "test_packaging.py",
    "tls/test_ca_rotation.py::test_the_rotation_finishes_when",
)
"""These take too much CPU time for the landing check."""


def markers_of(test: str, own: set[str]) -> set[str]:
    """Return the markers to add to a test that has the markers `own`."""
    if test.startswith(REALTIME) or own & {"realtime", "end_to_end", "netns"}:
        if test == FAILOVER:
            return {"realtime"}
        return {"realtime", "slow" if test.startswith(SMOKE) else "release"}
    if test.startswith(RELEASE):
        return {"release"}
    return {"slow"} if test.startswith(SLOW) else set()


if __name__ == "__main__":  # scripts/test collects only these files for --realtime.
    print(*sorted({f"tests/{entry.partition('::')[0]}" for entry in SMOKE}))
