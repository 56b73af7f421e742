"""Fixtures for all tests."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
import trio
from hypothesis import HealthCheck, settings

from nefia.guard.ipc import LOCK_NAME
from nefia.guard.linux import cgroups
from nefia.guard.linux.processes import recorded_cgroup

SCHEDULING_SEED = 0

# How long an example takes is no verdict: the machine may be busy.
settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")

# A shell's background jobs ignore SIGINT, and so would all that the tests start and interrupt.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def _remove_cgroups_of_killed_guards(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """The next guard would remove them, and after a test none comes."""
    yield
    for lock in tmp_path_factory.getbasetemp().rglob(LOCK_NAME):
        with suppress(OSError):
            if group := recorded_cgroup(lock.parent):
                cgroups.remove(group)


@pytest.fixture
def deterministic_scheduling(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Within the test, trio runs ready tasks in the same order each time.

    It shuffles them otherwise, on purpose. To be repeatable takes both: the switch that sorts them
    first, and the seed of what is left to chance. The function given seeds anew.
    """

    def seed() -> None:
        trio._core._run._r.seed(SCHEDULING_SEED)

    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    seed()
    return seed
