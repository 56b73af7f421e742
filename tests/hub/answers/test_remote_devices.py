"""A device in the office does not hide that the people at home are cut off."""

from ipaddress import ip_interface
from types import SimpleNamespace

import pytest

from nefia.hub.answers.remote_devices import RemoteDevices, RemoteOutage, is_remote
from tests.hub.answers.simulated_office import Office

REMOTE = "tunnel_remote_devices_silent"
ALL = "tunnel_devices_silent"


def site(at_home=6):
    """Return an office with one connected laptop of its own, and the laptops at home."""
    office = Office()
    inside = office.device("in the office")
    inside.enter_office()
    laptops = [office.device(f"at home {number}") for number in range(at_home)]
    for number, each in enumerate([inside, *laptops]):
        office.at(7 * number, each.connect)
    office.run(200)
    return office, laptops


def codes(office, seconds):
    """Let that time pass, and return the codes of all alerts so far."""
    return [each.code for each in office.run(office.now + seconds)]


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("cut_after", [300, 350, 400])
def test_a_lost_port_forwarding_alerts_within_five_minutes_each_time(has_moved, cut_after):
    office, _ = site()
    if has_moved:
        office.move_hub()
    assert not codes(office, cut_after)
    for count in (1, 2):
        office.lacks_port_forwarding = True
        assert codes(office, 300) == [REMOTE] * count
        office.lacks_port_forwarding = False
        office.run(office.now + 30)
        assert not office.active
    message = office.run(office.now)[0].message
    assert "6 of 6 devices outside the site fell silent together" in message
    assert "either the way from the internet to the hub is broken, or they were" in message


def test_a_device_is_local_once_the_hub_has_an_address_in_its_network():
    def reading(now):
        """The devices at home are heard only at first."""
        endpoints = {f"home {number}": (f"203.0.113.{number}:1", 0) for number in range(4)}
        endpoints["office"] = "198.51.100.7:1", now
        return {
            key: SimpleNamespace(endpoint=at, received_bytes=heard, latest_handshake=1 + heard)
            for key, (at, heard) in endpoints.items()
        }

    devices = RemoteDevices({}, started_at=0)
    own = [ip_interface("192.0.2.1/24")]
    for now in range(0, 300, 3):
        devices.note(reading(now), own, now, unix_time=1 + now, are_all_silent=False)
        own = [own[0], ip_interface("198.51.100.1/24")]
    assert devices.outage == RemoteOutage(4, still_heard=0, is_after_move=False)


def test_a_move_that_only_the_office_follows_alerts_until_somebody_else_does():
    office, _ = site(at_home=2)
    office.lacks_port_forwarding = True
    office.move_hub()
    assert codes(office, 45) == [REMOTE]
    for _ in range(2):
        office.move_hub()
        office.run(office.now + 600)
        assert office.active == {REMOTE}
    office.move_hub()
    office.lacks_port_forwarding = False
    office.run(office.now + 10)
    assert not office.active


@pytest.mark.parametrize(("at_home", "expected"), [(6, []), (7, [REMOTE])])
@pytest.mark.parametrize("moves", [False, True])
def test_one_remote_device_hides_only_up_to_five_others(at_home, expected, moves):
    office, laptops = site(at_home)
    for each in laptops[1:]:
        each.sleep()
    if moves:
        office.move_hub()
    assert codes(office, 300) == expected
    office.move_hub()
    office.run(office.now + 300)
    assert office.active == {*expected}


def test_the_device_that_an_outage_spares_does_not_end_it_by_waking():
    office, [spared, *others] = site(at_home=7)
    for each in others:
        each.sleep()
    office.at(office.now + 300, spared.sleep)
    office.at(office.now + 900, spared.connect)
    office.run(office.now + 1000)
    assert office.active == {REMOTE}


def test_a_device_that_connects_from_outside_shows_that_the_way_is_open():
    office, laptops = site()
    for each in laptops:
        each.sleep()
    office.at(office.now + 60, office.device("phone").connect)
    assert not codes(office, 900)


def test_laptops_that_close_one_by_one_are_no_fault():
    office, laptops = site()
    for each in laptops:
        each.sleep()
        office.run(office.now + 45)
    assert not codes(office, 900)


def test_laptops_that_change_to_the_wifi_of_the_office_are_no_fault():
    office, laptops = site()
    for each in laptops:
        each.enter_office()
    assert not codes(office, 900)


@pytest.mark.parametrize("moves", [False, True])
def test_an_outage_of_all_devices_is_one_alert(moves):
    office, _ = site(at_home=14)
    office.is_cut_off = True
    if moves:
        office.move_hub()
    assert codes(office, 600) == [ALL]
    office.is_cut_off = False
    assert codes(office, 600) == [ALL]


def test_the_first_laptop_in_the_office_does_not_end_the_outage_of_the_others():
    office, _ = site()
    office.is_cut_off = office.lacks_port_forwarding = True
    assert codes(office, 600) == [ALL]
    office.is_cut_off = False
    assert codes(office, 30) == [ALL, REMOTE]


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        ("203.0.113.7:51820", True),
        ("100.64.0.7:51820", True),
        ("[2001:db8:2::7]:51820", True),
        ("192.168.7.7:51820", False),
        ("[::ffff:10.0.0.7]:51820", False),
        ("[fe80::7%eth0]:51820", False),
        ("198.51.100.7:51820", False),
        ("[2001:db8:1::7]:51820", False),
        ("", False),
    ],
)
def test_private_addresses_and_the_networks_of_the_hub_are_local(endpoint, expected):
    own = [ip_interface("198.51.100.1/24"), ip_interface("2001:db8:1::1/64")]
    assert is_remote(endpoint, own) == expected
