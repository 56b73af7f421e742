"""Faults that have to alert, beside the everyday events that look most like them."""

import pytest

from nefia.hub.answers.silent_devices import SilentDevices
from nefia.hub.link.device import PeerStatus
from tests.hub.answers.simulated_office import Office

pytestmark = pytest.mark.slow

SILENT = "tunnel_devices_silent"
NETWORK = "tunnel_network_silent"
NAMES = "tunnel_name_server_silent"


def connected(count, *, working=False):
    """Return an office whose devices have been connected for a minute."""
    office = Office()
    devices = [office.device(f"laptop-{number}") for number in range(count)]
    for number, each in enumerate(devices):
        office.at(number, each.connect)
        if working:
            office.at(number, each.work, 10**6)
    office.run(60)
    return office, devices


def codes(office, seconds):
    """Let that time pass, and return the codes of all alerts so far."""
    return [each.code for each in office.run(office.now + seconds)]


@pytest.mark.parametrize(("count", "working"), [(1, True), (2, False), (3, True), (20, False)])
def test_a_move_that_reaches_nobody_alerts_within_45_seconds(count, working):
    office, _ = connected(count, working=working)
    office.is_cut_off = True
    office.move_hub()
    assert codes(office, 45) == [SILENT]
    assert f"it had {count} just before" in office.run(office.now)[0].message
    office.is_cut_off = False
    assert codes(office, 6) == [SILENT]
    assert not office.active


def test_a_move_after_the_laptops_have_closed_is_no_fault():
    office, devices = connected(3, working=True)
    for each in devices:
        office.run(office.now + 300)
        each.sleep()
    office.restart_nodes_in_turn()
    assert not codes(office, 600)


@pytest.mark.landing(first=3)
@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("working", [False, True])
@pytest.mark.parametrize("cut_at", range(600, 750, 37))
def test_devices_that_are_cut_off_together_alert_within_five_minutes(has_moved, working, cut_at):
    """After a move, idle devices are heard only at their handshakes, each at another time."""
    office, devices = connected(3, working=working)
    if has_moved:
        office.move_hub()
    for number, each in enumerate(devices):
        office.at(100 + 45 * number, each.connect)
    assert not office.run(cut_at)
    office.is_cut_off = True
    assert codes(office, 270) == [SILENT]
    assert codes(office, 3600) == [SILENT]
    assert office.active, "no all-clear comes while nobody is heard"


def test_a_move_gives_no_all_clear_while_nobody_is_heard():
    office, _ = connected(3, working=True)
    office.is_cut_off = True
    office.run(office.now + 900)
    office.move_hub()
    office.run(office.now + 900)
    assert office.active == {SILENT}
    office.is_cut_off = False
    office.run(office.now + 30)
    assert not office.active


def test_a_second_cut_alerts_too():
    office, _ = connected(3, working=True)
    for _ in range(2):
        office.is_cut_off = True
        office.run(office.now + 270)
        office.is_cut_off = False
        office.run(office.now + 30)
        assert not office.active
    assert codes(office, 0) == [SILENT, SILENT]


@pytest.mark.parametrize(("count", "apart"), [(2, 0), (3, 45), (20, 15), (20, 60)])
@pytest.mark.parametrize("working", [False, True])
def test_laptops_that_close_one_by_one_are_no_fault(count, apart, working):
    office, devices = connected(count, working=working)
    for each in devices:
        each.sleep()
        office.run(office.now + apart)
    assert not codes(office, 600)


def test_phones_without_keepalives_that_wake_together_are_no_fault():
    office = Office()
    phones = [office.device(f"phone-{number}", keepalive=0) for number in range(4)]
    for number, each in enumerate(phones):
        office.at(600 * (number + 1), each.connect)
        office.at(3600, each.look_up)
    assert not codes(office, 4500)


def test_one_device_that_is_still_heard_shows_that_the_hub_is_reached():
    office, devices = connected(5)
    for each in devices[1:]:
        each.sleep()
    assert not codes(office, 600)


def three_peers(received_bytes):
    counts = {"latest_handshake": 1000, "received_bytes": received_bytes, "sent_bytes": 0}
    return {key: PeerStatus(public_key=key, endpoint="", **counts) for key in "abc"}


def test_a_failing_wg_is_no_silence():
    found, peers = SilentDevices((), 0), three_peers(1)
    for now in (0, 300):
        found.note(peers, now, 1000 + now)
    assert found.outage is None
    found.note(three_peers(1), 303, 1303)
    assert found.outage is not None


def test_devices_that_were_removed_are_not_missed():
    found = SilentDevices((), 0)
    found.note(three_peers(1), 0, 1000)
    found.note({}, 300, 1300)
    assert found.outage is None


def test_calls_without_a_handshake_do_not_show_that_a_move_has_worked():
    """A filter on the sender's address lets the devices' calls in, and drops the hub's replies."""
    found = SilentDevices("abc", 0)
    for now in range(0, 45, 3):
        found.note(three_peers(now), now, 5000 + now)
    assert found.outage.is_after_move


@pytest.mark.parametrize("tries", [1, 2, 3])
def test_people_who_try_their_switched_off_desktops_are_no_fault(tries):
    office, devices = connected(2, working=True)
    for each in devices:
        desktop = office.host(f"desktop of {each.name}")
        desktop.switch_off()
        for number in range(tries):
            office.at(office.now + 10 * number, each.visit, desktop, 3389)
    assert not codes(office, 900)


def test_two_lookups_of_a_name_whose_forwarder_is_silent_are_no_fault():
    office, [ann] = connected(1)
    for delay in (0, 15):
        office.at(office.now + delay, ann.look_up, forwarder_is_silent=True)
    assert not codes(office, 900)


@pytest.mark.parametrize(("every", "within"), [(1, 20), (15, 60)])
def test_a_firewall_that_blocks_only_new_connections_alerts(every, within):
    office, devices = connected(2, working=True)
    office.blocks_new_connections = True
    for each in devices:
        host = office.host(f"server of {each.name}")
        for delay in range(0, within, every):
            office.at(office.now + delay, each.look_up)
            office.at(office.now + delay, each.visit, host)
    assert codes(office, within) == [NETWORK]


def keep_visiting(office, devices, hosts, port, seconds):
    for delay in range(0, seconds, 5):
        for device, host in zip(devices, hosts, strict=True):
            office.at(office.now + delay, device.visit, host, port, gives_up_after=2)


def test_probes_that_were_blocked_by_day_are_no_fault_at_night():
    office, devices = connected(2)
    hosts = [office.host("printer"), office.host("wiki")]
    for each in hosts:
        each.block(161)
    keep_visiting(office, devices, hosts, 161, 900)
    office.at(office.now + 7, devices[0].visit, hosts[1])
    assert not codes(office, 600)
    office.blocks_new_connections = True
    keep_visiting(office, devices, hosts, 443, 60)
    assert codes(office, 30) == [NETWORK], "one port has worked, and the other is new"


def test_a_short_outage_does_not_hide_a_long_one():
    office, devices = connected(2)
    hosts = [office.host("files"), office.host("wiki")]
    keep_visiting(office, devices, hosts, 443, 120)
    for is_blocked, seconds in ((True, 8), (False, 12), (True, 30)):
        assert not codes(office, 0)
        office.blocks_new_connections = is_blocked
        office.run(office.now + seconds)
    assert codes(office, 0) == [NETWORK]


@pytest.mark.parametrize(("count", "within"), [(1, 45), (2, 20)])
def test_a_name_server_that_has_stopped_alerts(count, within):
    office, devices = connected(count)
    office.name_server.switch_off()
    for each in devices:
        for delay in range(0, within, 2):
            office.at(office.now + delay, each.look_up)
    assert codes(office, within) == [NAMES]
