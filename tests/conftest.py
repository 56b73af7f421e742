"""Fixtures for all tests."""

import gc
import inspect
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
import trio
from hypothesis import HealthCheck, settings

from nefia.cli.hub.probe import client
from nefia.guard.ipc import LOCK_NAME
from nefia.guard.processes import recorded_cgroup
from nefia.linux import cgroups
from tests import fork_server, tiers
from tests.lab import trusted
from tests.node.simulated import run_simulated

pytest_plugins = ["tests.lab.plugin"]

SCHEDULING_SEED = 0

# An example's duration must not fail a test, since the machine may be busy. The release
# check tries more examples, with the second profile.
settings.register_profile(
    "patient", max_examples=25, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("thorough", settings.get_profile("patient"), max_examples=300)
settings.load_profile("patient")

# With the default of 700, the collector would take a tenth of the time.
gc.set_threshold(20_000)

# A shell's background jobs ignore SIGINT, and the processes that the tests interrupt would inherit
# that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Root's daemon refuses a PATH with a directory that another user can change.
os.environ["PATH"] = trusted.search_path(os.environ["PATH"])


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    tiers.mark_later_cases(items)
    for item in items:
        own = {marker.name for marker in item.iter_markers()}
        for name in tiers.implied_markers(own):
            item.add_marker(name)
        if "simulated" in own and inspect.iscoroutinefunction(item.obj):
            item.add_marker(pytest.mark.trio(run=run_simulated), append=False)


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


@pytest.fixture(scope="session", autouse=True)
def _no_client_in_this_process() -> Iterator[None]:
    """Commands that end with `nefia tunnel test` would dial a made-up hub on the real network."""

    def refuse(_: object) -> None:
        raise client.CannotTest("The tests make no client in their own process.")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client, "require_namespaces", refuse)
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
