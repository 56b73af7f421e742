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
    "daemon/http/test_page.py",
    "daemon/test_config_push.py",
    "daemon/test_embedding.py",
    "daemon/test_invitations.py",
    "disturbed/",
    "end_to_end/",
    "guard/test_address",
    "guard/test_cgroups.py",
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
    "node/test_node_flows.py",
    "services/test_guard_",
    "simulation/test_pool.py",
    "simulation/test_run.py",
    "tls/test_ca_rotation.py",
    "tls/test_renewal.py",
)
"""These wait for real processes or the kernel, as do all tests marked `end_to_end` or `netns`.
Only those in `SMOKE` belong to the landing check."""

FAILOVER = "end_to_end/test_failover.py::test_a_killed_leader_is_replaced"
"""The one test on real time in the quick suite."""

SMOKE = (
    FAILOVER,
    "end_to_end/test_access.py",
    "end_to_end/test_failover.py::test_a_frozen_leader_",
    "end_to_end/test_failover.py::test_a_partitioned_leader_",
    "releases/test_clusters.py",
    "releases/test_hubs.py",
    "test_surface.py",
)

SLOW = (
    "cli/test_cli_backup",
    "node/",
    "simulation/",
    "storage/",
)
"""The quick suite leaves these to the rest of the landing check."""

RELEASE = (
    "fuzz/",
    "mutants/test_kills.py",
    "state/test_footprint.py",
    "test_packaging.py",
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
