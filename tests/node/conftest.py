"""Fixtures for clusters of real nodes in one event loop, on simulated time."""

import inspect
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog
import trio
from attrs import evolve

from nefia.raft.timing import Options
from tests.node.cluster import SETTINGS, Cluster
from tests.node.simulated import run_simulated


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run async tests on simulated time through a marker, since `usefixtures` cannot pass a
    clock.
    """
    here = Path(__file__).parent
    for item in items:
        if item.path.is_relative_to(here) and inspect.iscoroutinefunction(
            getattr(item, "obj", None)
        ):
            item.add_marker(pytest.mark.trio(run=run_simulated), append=False)


def _drop(*_):
    raise structlog.DropEvent


@pytest.fixture(autouse=True)
def _few_logs() -> Iterator[None]:
    """Hide a cluster's thousands of log lines. NEFIA_TEST_LOGS=1 shows them with a failure."""
    if not os.environ.get("NEFIA_TEST_LOGS"):
        # A filter by level would also hide them from `capture_logs`, which replaces processors.
        structlog.configure(processors=[_drop])
    yield
    structlog.reset_defaults()


@pytest.fixture
async def nodes(nursery: trio.Nursery) -> Cluster:
    """A `Cluster` without nodes."""
    return Cluster(nursery)


@pytest.fixture
async def cluster(nodes: Cluster) -> Cluster:
    """A cluster of the voters n1, n2 and n3, led by n1."""
    await nodes.form("n1", "n2", "n3")
    return nodes


@pytest.fixture
async def quiet_cluster(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Like `cluster`, with a tenth of the heartbeats and pings, for tests that wait for minutes."""
    monkeypatch.setattr("nefia.net.interfaces.MAX_PING_SECONDS", 10.0)
    options = Options(heartbeat_timeout=10.0, election_timeout=10.0, leader_lease=5.0)
    nodes = Cluster(nursery, settings=evolve(SETTINGS, options=options, transport_timeout=100.0))
    await nodes.form("n1", "n2", "n3")
    return nodes


@pytest.fixture
async def alone(nursery: trio.Nursery) -> Cluster:
    """One node, which makes long waits cheap."""
    options = Options(heartbeat_timeout=60.0, election_timeout=60.0, leader_lease=30.0)
    nodes = Cluster(nursery, settings=evolve(SETTINGS, options=options))
    await nodes.form("n1")
    return nodes
