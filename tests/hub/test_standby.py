"""A standby keeps up with the peers, at a bounded cost."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.hub import standby
from nefia.hub.link.working_devices import MAX_WORKING
from tests.hub.fake_tunnel import simulated
from tests.state.peers import key


class Standby:
    """Its state is a number, and each preparation takes `seconds`."""

    def __init__(self, monkeypatch, seconds):
        self.seconds = seconds
        self.state = 0
        self.prepared = []
        self.applier = SimpleNamespace(applied=trio.Event())
        self.node = SimpleNamespace(leads=False, replica=self)
        self.store = SimpleNamespace(registry=lambda: self.state)
        monkeypatch.setattr(standby, "tunnels_of", lambda _: {"wg0": self})
        monkeypatch.setattr(standby, "_load_modules", AsyncMock())

    async def prepare(self):
        state = self.state
        await trio.sleep(self.seconds)
        self.prepared.append(state)

    def apply(self, change=1):
        self.state += change
        self.applier.applied.set()
        self.applier.applied = trio.Event()


@simulated
async def test_a_restarted_standby_is_ready_soon_after_it_has_its_state(monkeypatch):
    hub = Standby(monkeypatch, seconds=0.01)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(standby.stay_prepared, hub.node, TrioNodeClock())
        await trio.sleep(0.2)
        hub.apply()
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    assert hub.prepared[-1] == 1


@simulated
async def test_a_former_leader_is_ready_soon_after_its_successors_first_entry(monkeypatch):
    hub = Standby(monkeypatch, seconds=0.01)
    hub.node.leads = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(standby.stay_prepared, hub.node, TrioNodeClock())
        await trio.sleep(0.01)
        assert hub.prepared == []
        hub.node.leads = False
        hub.apply(0)
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    assert hub.prepared == [0]


@pytest.mark.parametrize(("change", "most"), [(1, 30 / (5 * 0.2)), (0, 30 / 3 + 1)])
@simulated
async def test_a_stream_of_entries_keeps_no_standby_busy(monkeypatch, change, most):
    hub = Standby(monkeypatch, seconds=0.2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(standby.stay_prepared, hub.node, TrioNodeClock())
        for _ in range(600):
            await trio.sleep(0.05)
            hub.apply(change)
        nursery.cancel_scope.cancel()
    assert most / 2 < len(hub.prepared) <= most


def test_the_longest_list_of_working_devices_fits_into_its_call():
    message = standby.WorkingKeys("x" * 100, tuple(key(f"{n}") for n in range(MAX_WORKING)))
    encoded = standby.WORKING_KEYS.request.encode(message)
    assert len(encoded) <= standby.WORKING_KEYS.max_bytes
    assert standby.WORKING_KEYS.request.decode(encoded) == message


def test_only_the_standbys_that_could_use_the_working_devices_get_them():
    server = SimpleNamespace(may_lead=True)
    reports = {"leader": server, "standby": server, "older": server, "gone": None}
    reports["witness"] = SimpleNamespace(may_lead=False)
    node = Mock(node_id="leader", configuration=Mock(ids={*reports}))
    node.member_health.report_of = reports.get
    node.calls.knows = lambda member, call: member != "older"

    standby.send_working_keys(node, "wg0", [key("pc")])

    [sent] = node.calls.start.call_args_list
    message = standby.WorkingKeys("wg0", (key("pc"),))
    assert sent.args[:4] == ("standby", standby.WORKING_KEYS, message, standby.SEND_SECONDS)


@pytest.mark.parametrize(
    ("service", "is_up", "is_taken"),
    [("wg0", False, True), ("wg0", True, False), ("wg1", False, False)],
)
def test_only_a_tunnel_that_waits_takes_the_working_devices(monkeypatch, service, is_up, is_taken):
    taken = []
    tunnel = SimpleNamespace(is_up=is_up, working=Mock(take=lambda *given: taken.append(given)))
    monkeypatch.setattr(standby, "tunnels_of", lambda _: {"wg0": tunnel})
    message = standby.WorkingKeys(service, (key("pc"),))

    assert standby.take_working_keys(Mock(), Mock(now=lambda: 7.0), "leader", message) == is_taken
    assert taken == ([((key("pc"),), 7.0)] if is_taken else [])
