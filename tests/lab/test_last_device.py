"""A failover ends when the last device is back, also on links that lose packets.

The sites have no client: the tests time each device themselves, and need some to stay idle.
"""

import shutil
import time

import pytest

from nefia.hub.service import POLL_SECONDS, WORKING_KEYS_SECONDS
from tests.lab import faults
from tests.lab.cloud import Provider
from tests.lab.conversations import lost_among
from tests.lab.devices import IdleDevices
from tests.lab.hosts import needs
from tests.lab.hub import Hub
from tests.lab.links import Link
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS
from tests.lab.tunnels import needs_wireguard
from tests.lab.typing_users import start_server, typing_users
from tests.lab.wire import PACKETS, calls_through
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]

DELAY = 0.015
GRACE_SECONDS = 2.0


class TestOffice:
    @pytest.fixture(scope="class")
    @staticmethod
    def hub(tmp_path_factory):
        kind = namespaces()
        with Site(tmp_path_factory.mktemp("site"), kind) as site:
            hub = Hub(site)
            site.form(*hub.services())
            hub.connect(3, Link(DELAY))
            yield hub

    @pytest.fixture
    def devices(self, hub):
        devices = hub.groups[0]
        devices.await_server()
        devices.wire.forget()
        return devices

    @pytest.mark.parametrize("packet", PACKETS)
    def test_a_lost_packet_costs_a_device_less_than_two_seconds(self, hub, devices, packet):
        lucky, sending, idle = devices.all
        devices.handshake(sending).to_drop = packet
        devices.handshake(idle).to_drop = packet

        with devices.sending([sending], every=0.1), faults.switchover(hub.site.settle()):
            without_loss, *with_loss = devices.await_back([lucky, sending, idle])

        assert devices.handshake(sending).to_drop == ""
        assert devices.handshake(idle).to_drop == ""
        waits = [round(each - without_loss, 2) for each in with_loss]
        print(f"A lost {packet} has cost the sending and the idle device {waits} s.")
        assert max(waits) < GRACE_SECONDS
        devices.await_server()
        assert not any(devices.handshake(each).has_called for each in devices.all)

    def test_a_device_with_a_round_trip_of_700_ms_gets_in(self, hub, devices):
        satellite = hub.connect(1, Link(delay=0.35))
        satellite.wire.forget()

        with faults.switchover(hub.site.settle()):
            near = max(devices.await_back())
            [far] = satellite.await_back()

        undisturbed = near + 3 * 0.35
        assert far < undisturbed + GRACE_SECONDS
        satellite.await_server()
        assert not satellite.handshake(satellite.all[0]).has_called


@pytest.mark.parametrize("fault", [faults.kill, faults.switchover])
def test_the_working_device_is_called_first_although_its_handshake_is_the_oldest(site, fault):
    hub = Hub(site)
    site.form(*hub.services())
    working = hub.connect(1, Link(DELAY))
    time.sleep(1)  # Handshakes are recorded in whole seconds.
    idle = hub.connect(40, Link(DELAY), IdleDevices)
    with working.sending(working.all, every=0.1):
        time.sleep(POLL_SECONDS + 2 * WORKING_KEYS_SECONDS)
        leader = site.settle()
        for group in (working, idle):
            group.wire.forget()
        with calls_through(hub.router) as called, fault(leader):
            working.await_back()
            idle.await_back()

    # By its handshake it would be last. The kernel's WireGuard may swap neighbouring calls.
    assert called.index(working.all[0].port) < len(idle.all) / 2


def test_the_record_and_the_drill_tell_how_many_devices_answered_and_when(site):
    hub = Hub(site)
    site.form(*hub.services())
    devices = hub.connect(3, Link(DELAY))
    devices.switch_off(devices.all[2])
    devices.wire.forget()
    devices.handshake(devices.all[1]).to_drop = "call"

    with faults.kill(site.settle()) as began:
        last = max(devices.await_back())
        record = site.record_of_move(site.serving())

    assert "2 of 3 devices answered within " in record["detail"]
    counted = record["data"]["devices"]
    assert counted["within_ms"] / 1000 == pytest.approx(last - began, abs=1)
    assert counted["within_ms"] > record["data"]["downtime_ms"] + 300
    assert site.serving().status()["last_failover"]["devices"] == counted
    assert "2 of 3 devices answered within " in site.settle().cli("drill", "--yes").stdout


@pytest.fixture
def cloud(site):
    provider = Provider(site.directory)
    hub = Hub(site)
    site.form(*hub.services(), provider.service)
    return hub, provider, hub.connect(1, Link(DELAY))


def test_devices_are_called_again_once_a_provider_has_moved_the_address(site, cloud):
    hub, provider, devices = cloud
    devices.wire.forget()
    provider.begin_move(hub)

    with faults.switchover(site.settle()):
        at_leisure(lambda: devices.handshake(devices.all[0]).session, "the device answers in vain")
        time.sleep(8)  # The last round was at 6 s, and WireGuard calls by itself at 11 s.
        moved = provider.finish_move(hub)
        [back] = devices.await_back()

    assert back - moved < GRACE_SECONDS
    devices.await_server()


def test_a_device_returns_although_wg_hangs_between_its_removal_and_its_call(site, cloud, tmp_path):
    hub, provider, devices = cloud
    hung = tmp_path / "hung"
    wrapper = tmp_path / "wrapper"
    real = shutil.copy(shutil.which("wg"), tmp_path)
    wrapper.write_text(
        f'#!/bin/sh\n{real} "$@" || exit\n'
        f'if [ "$5" = remove ] && mkdir {hung}; then exec sleep infinity; fi\n'
    )
    wrapper.chmod(0o755)
    for node in site.machines:
        node.host.run("mount", "--bind", str(wrapper), shutil.which("wg"))
    devices.wire.forget()
    provider.begin_move(hub)

    with faults.switchover(site.settle()):
        at_leisure(hung.exists, "the hub has removed the device")
        provider.finish_move(hub)
        devices.await_back()

    devices.await_server()


@needs(*SSH_PROGRAMS)
def test_ssh_sessions_behind_a_lossy_link_survive_each_fault(site):
    hub = Hub(site)
    site.form(*hub.services())
    devices = hub.connect(5, Link(DELAY, loss=0.02))
    start_server(hub)
    for name, fault in faults.MOVES.items():
        old = site.settle()
        with typing_users(hub, devices) as sessions:
            devices.wire.forget()
            with fault(old):
                devices.await_back()
                assert lost_among(sessions) == {}, name
