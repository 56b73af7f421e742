"""Fixtures for all tests."""

from __future__ import annotations

import gc
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
import trio
from hypothesis import HealthCheck, settings

from nefia.guard.ipc import LOCK_NAME
from nefia.guard.linux import cgroups
from nefia.guard.linux.processes import recorded_cgroup
from tests import fork_server

SCHEDULING_SEED = 0
SLOW = (
    "cli/test_cli_backup",
    "cli/test_cli_bench",
    "daemon/test_config_push",
    "daemon/test_embedding",
    "daemon/test_invitations",
    "end_to_end/",
    "fuzz/",
    "guard/test_address",
    "guard/test_frozen_guard",
    "guard/test_kernel_locks",
    "guard/test_loop",
    "guard/test_watchdog",
    "guard/test_wireguard",
    "node/push/",
    "node/test_node_addresses",
    "node/test_node_application",
    "node/test_node_auto",
    "node/test_node_drift",
    "node/test_node_events",
    "node/test_node_failover_record",
    "node/test_node_flows",
    "node/test_node_history",
    "node/test_node_installs",
    "node/test_node_leadership",
    "node/test_node_placement",
    "node/test_node_proofs",
    "node/test_node_queue",
    "node/test_node_random",
    "node/test_node_reload",
    "node/test_node_repair",
    "node/test_node_snapshots",
    "node/test_node_state_limit",
    "node/test_node_time",
    "node/test_node_workers",
    "releases/test_clusters",
    "releases/test_migration",
    "services/test_guard_",
    "simulation/",
    "state/test_footprint",
    "state/test_model",
    "storage/recovery/test_execute",
    "storage/test_corruption",
    "storage/test_file_store",
    "storage/test_log_files",
    "storage/test_nothing_erased",
    "storage/test_store_equivalence",
    "test_packaging",
    "tls/test_ca_rotation",
    "tls/test_renewal",
)
"""The quick suite leaves out the files below tests/ whose paths begin like this."""
SIMULATED = ("node/test_", "simulation/")
ON_REAL_TIME = ("node/test_node_flows", "simulation/test_pool", "simulation/test_run")
"""The exceptions among `SIMULATED`."""

# An example's duration must not fail a test, since the machine may be busy.
settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")

# A shell's background jobs ignore SIGINT, and the processes that the tests interrupt would inherit
# that.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        path = item.nodeid.removeprefix("tests/")
        is_slow = path.startswith(SLOW) or item.get_closest_marker("end_to_end")
        if is_slow and not item.get_closest_marker("quick"):
            item.add_marker(pytest.mark.slow)
        is_simulated = path.startswith(SIMULATED) and not path.startswith(ON_REAL_TIME)
        if is_simulated and item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.background)


def pytest_collection_finish() -> None:
    """Spare the garbage collector the modules and items of thousands of tests."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _remove_cgroups_of_killed_guards(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Normally the next guard removes them, but none starts after a test."""
    yield
    for lock in tmp_path_factory.getbasetemp().rglob(LOCK_NAME):
        with suppress(OSError):
            if group := recorded_cgroup(lock.parent):
                cgroups.remove(group)


@pytest.fixture(scope="session", autouse=True)
def _fork_server() -> Iterator[None]:
    with fork_server.serving():
        yield


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item: pytest.Item) -> None:
    fork_server.Process.may_fork = not item.get_closest_marker("executes")


@pytest.fixture
def deterministic_scheduling(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Make Trio run ready tasks in the same order each time, within the test.

    Trio otherwise shuffles them on purpose. Repeatability needs both the switch that sorts them and
    a seed for the shuffle. The returned function resets that seed.
    """

    def seed() -> None:
        trio._core._run._r.seed(SCHEDULING_SEED)

    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    seed()
    return seed
