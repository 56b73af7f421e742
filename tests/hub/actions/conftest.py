from pathlib import Path

import pytest
import trio

from nefia.hub.actions import peer_admin, peer_import
from nefia.hub.hubs import Hubs
from nefia.hub.people import timekeeper
from nefia.node.node import Node
from tests.hub.actions.office import Office
from tests.node.conftest import _few_logs  # noqa: F401
from tests.node.simulated import at_once, run_simulated


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Simulate an office's time. A module's `pytestmark` would lose to pytest-trio's own marker."""
    here = Path(__file__).parent
    for item in items:
        if item.path.is_relative_to(here) and "unformed" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.trio(run=run_simulated), append=False)


@pytest.fixture
async def unformed(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Office:
    async def without_thread(_, work):
        """Simulated time would jump while a thread runs."""
        await trio.lowlevel.checkpoint()
        return work()

    office = Office(nursery)
    monkeypatch.setattr(Hubs, "tunnels", lambda self: office.tunnels_of(self.node))
    monkeypatch.setattr(Hubs, "in_thread", without_thread)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    for module in (peer_admin, peer_import):
        monkeypatch.setattr(module, "protected_networks", lambda *_: {})
    monkeypatch.setattr(Node, "wall_offset_ms", lambda _: 1_790_000_000_000)
    # The real clock would fall behind the simulated one, and the leader would keep saying so.
    monkeypatch.setattr(timekeeper, "_agreed_ms", lambda _: 0)
    return office


@pytest.fixture
async def office(unformed: Office) -> Office:
    """One node, which simulates quickly."""
    await unformed.cluster.form("n1")
    return unformed


@pytest.fixture
async def three(unformed: Office) -> Office:
    await unformed.cluster.form("n1", "n2", "n3")
    return unformed
