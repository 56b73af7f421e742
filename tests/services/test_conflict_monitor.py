"""The address monitor and the choice of an interface, without a kernel."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import AddressConfig
from nefia.guard.kinds.virtual_ip.address_table import AddressTable
from nefia.linux.netlink import Address, packed
from nefia.services.links import Links
from nefia.services.virtual_ip import conflict_monitor
from nefia.services.virtual_ip.claims import Claim
from nefia.services.virtual_ip.conflict_monitor import AddressMonitor
from tests.node.simulated import at_once
from tests.services.remarks import warning_of

VIP = Address(packed("192.0.2.10"), 24, 7, 3)
CONFIG = AddressConfig(name="ip", address=str(VIP))
CLAIM = Claim(VIP.ip, bytes(6), "eth0")


@pytest.mark.parametrize(("frozen_seconds", "answers"), [(0, 1), (9, 0)])
async def test_a_claim_is_answered_once_and_only_under_the_lease(
    mock_clock, monkeypatch, frozen_seconds, answers
) -> None:
    sent = []
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(conflict_monitor, "_locate", lambda _: ([VIP], []))
    monkeypatch.setattr(conflict_monitor, "probe", lambda *_: None)
    monkeypatch.setattr(conflict_monitor, "announce", lambda _, ips, __: sent.append(ips))
    monitor = AddressMonitor(TrioNodeClock(), Links(TrioNodeClock()))
    monkeypatch.setattr(monitor, "_name", lambda _: "eth0")

    async def tenure():
        with trio.move_on_after(5):
            await monitor.defend(CONFIG)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(tenure)
        await wait_all_tasks_blocked()
        mock_clock.jump(1)
        await wait_all_tasks_blocked()
        mock_clock.jump(frozen_seconds)
        monitor._on_claim(CLAIM)
        monitor._on_claim(CLAIM)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert (len(sent), "has claimed" in warning_of(monitor)) == (answers, bool(answers))


def test_an_own_address_that_is_about_to_expire_still_names_the_interface() -> None:
    table = AddressTable([Address(packed("192.0.2.1"), 24, 4, 30)])
    assert table.link_for(VIP) == 4


def test_nefias_link_local_address_is_found_after_a_rename() -> None:
    ours, static = (Address(packed("fe80::1"), 64, *each) for each in ((4, 3), (5, 2**32 - 1)))
    assert [*AddressTable([ours, static]).copies([ours.ip], None)] == [ours]


async def test_a_node_scans_each_second_unless_it_runs_all_virtual_ips(
    autojump_clock, monkeypatch
) -> None:
    scans = []

    def examine(*_):
        scans.append(round(trio.current_time()))
        return [], [], {}, ()

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monitor = AddressMonitor(TrioNodeClock(), Links(TrioNodeClock()))
    monkeypatch.setattr(monitor, "_examine", examine)
    monitor.configure([CONFIG])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(monitor.run, lambda: True, None)
        await trio.sleep(1.5)
        monitor._running[CONFIG.name] = {VIP.ip: 1}
        await trio.sleep(5)
        monitor._running.clear()
        await trio.sleep(2)
        nursery.cancel_scope.cancel()
    assert scans == [0, 1, 3, 6, 7, 8]
