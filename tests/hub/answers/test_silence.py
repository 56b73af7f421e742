"""Which destinations are watched, and when their silence is an outage."""

import time
from ipaddress import ip_interface, ip_network

import pytest

from nefia.hub.answers import silence
from nefia.hub.answers.destinations import MAX_NETWORKS, Destination, Kind, destinations_of
from nefia.hub.answers.outer_packets import LostData, LostHandshakes
from nefia.hub.answers.silence import OF_NAME_SERVER, OF_NETWORK, Silence, SilenceStage
from nefia.hub.answers.table import OuterPacket
from nefia.hub.link.device import PeerStatus
from nefia.state.records import ClientSettings


def watched(*routes, dns=(), unknown=False, ipv6=False):
    found = destinations_of(
        [ClientSettings(routes=routes, dns=dns)],
        tunnel=[ip_network("10.77.0.0/24")],
        own=[*map(ip_interface, ("10.77.0.1/24", "10.1.0.1/24", "192.0.2.10/32"))],
        has_unknown_clients=unknown,
        routes_ipv6=ipv6,
    )
    return [str(each.network) for each in found]


def test_the_given_networks_and_name_servers_are_watched_narrowest_first():
    found = watched("10.0.0.0/8", "10.2.0.0/16", "10.77.0.0/25", dns=("10.2.0.53", "example.com"))
    assert found == ["10.2.0.53/32", "10.77.0.0/24", "10.2.0.0/16", "10.0.0.0/8"]


def test_with_a_full_tunnel_or_unknown_routes_the_hubs_own_networks_stand_alone():
    expected = ["10.1.0.0/24", "10.77.0.0/24", "0.0.0.0/0"]
    assert watched("0.0.0.0/0", "::/0") == watched(unknown=True) == expected
    assert watched("0.0.0.0/0", "::/0", ipv6=True) == [*expected, "::/0"]


def test_a_public_ipv6_name_server_counts_only_on_a_hub_with_ipv6():
    dns = ("1.1.1.1", "2606:4700:4700::1111", "fd01::53")
    assert watched(dns=dns) == ["1.1.1.1/32", "fd01::53/128", "10.77.0.0/24"]
    assert "2606:4700:4700::1111/128" in watched(dns=dns, ipv6=True)


@pytest.mark.release
def test_the_number_of_networks_is_limited():
    many = (f"172.{16 + n // 256}.{n % 256}.0/24" for n in range(1000))
    assert len(watched(*many)) == MAX_NETWORKS + 1


def test_an_answer_counts_for_the_networks_around_it_but_not_for_the_internet():
    inner, outer, everything = (
        Destination(Kind.NETWORK, ip_network(each))
        for each in ("10.1.0.0/24", "10.0.0.0/8", "0.0.0.0/0")
    )
    assert outer.covers(inner)
    assert not inner.covers(outer)
    assert not everything.covers(inner)


def keep_trying(found, device, host, first_at, tries=4):
    """The tries are 3 s apart, so four of them end 9 s after the first."""
    for at in range(first_at, first_at + 3 * tries, 3):
        found.expire(at)
        found.asked(device, host, at, flow=at)


def two_devices(first_at, second_at, *, answered_at=0.0):
    found = Silence(OF_NETWORK, answered_at)
    keep_trying(found, "ann", b"1", first_at)
    keep_trying(found, "bob", b"2", second_at)
    return found


def test_the_patience_begins_with_the_try_that_completes_the_evidence():
    found = two_devices(1, 30)
    assert found.verdict(38 + OF_NETWORK.patience) is SilenceStage.FEW
    assert found.verdict(39 + OF_NETWORK.patience) is SilenceStage.OUTAGE
    found.answered(50)
    assert found.verdict(500) is SilenceStage.QUIET


def test_tries_from_before_the_last_answer_or_far_apart_do_not_add_up():
    assert two_devices(1, 3, answered_at=2).verdict(50) is SilenceStage.FEW
    assert two_devices(1, 55).verdict(100) is SilenceStage.FEW


@pytest.mark.parametrize(
    ("hosts", "pause", "is_outage"), [(4, 240, True), (3, 240, False), (4, 360, False)]
)
def test_slow_tries_add_up_only_if_they_are_for_many_hosts(hosts, pause, is_outage):
    found = Silence(OF_NETWORK)
    for number in range(12):
        at = number * pause // 2
        found.expire(at)
        found.asked(("ann", "bob")[number % 2], bytes([number % hosts]), at, flow=number)
    assert (found.verdict(at + 10) is SilenceStage.OUTAGE) == is_outage


def test_the_connections_of_one_click_are_one_try():
    found = Silence(OF_NETWORK)
    for flow in range(12):
        found.asked("ann", b"1", flow / 10, flow)
        found.asked("bob", b"2", flow / 10, flow)
    assert found.verdict(50) is SilenceStage.FEW


@pytest.mark.parametrize(("tries", "verdict"), [(1, SilenceStage.FEW), (2, SilenceStage.OUTAGE)])
def test_many_devices_need_fewer_tries_but_more_than_one(tries, verdict):
    found = Silence(OF_NETWORK)
    for number in range(20):
        keep_trying(found, f"device-{number}", bytes([number]), 1, tries)
    assert found.verdict(50) is verdict


def test_a_device_that_turns_out_to_scan_is_left_out_for_a_while():
    found = two_devices(1, 2)
    found.scans("bob", 12)
    keep_trying(found, "bob", b"3", 20)
    assert found.verdict(40) is SilenceStage.FEW
    keep_trying(found, "ann", b"1", 70)
    keep_trying(found, "bob", b"3", 73)
    assert found.verdict(100) is SilenceStage.OUTAGE
    found.scans("bob", 100)
    assert found.verdict(100) is SilenceStage.OUTAGE, "only an answer ends a warning"


def test_a_warning_outlasts_the_last_question_for_a_while():
    found = two_devices(1, 2)
    found.expire(silence.HOLD_SECONDS)
    assert found.verdict(silence.HOLD_SECONDS) is SilenceStage.OUTAGE
    found.expire(silence.HOLD_SECONDS + 12)
    assert found.verdict(silence.HOLD_SECONDS + 12) is SilenceStage.QUIET


@pytest.mark.parametrize(("tries", "verdict"), [(6, SilenceStage.FEW), (12, SilenceStage.OUTAGE)])
def test_a_device_that_is_alone_has_to_ask_a_name_server_for_long(tries, verdict):
    found = Silence(OF_NAME_SERVER)
    keep_trying(found, "ann", b"1", 1, tries)
    assert found.verdict(50) is verdict


@pytest.mark.release
def test_its_memory_is_bounded():
    found = Silence(OF_NETWORK)
    for number in range(15_000):
        found.asked(f"device-{number % 100}", number.to_bytes(4), number)
    assert len(found.waiting) == silence.MAX_DEVICES
    for each in found.waiting.values():
        assert len(each.hosts) == silence.MAX_HOSTS_OF_DEVICE
        assert len(each.flows) == silence.MAX_FLOWS_OF_DEVICE
        assert len(each.tries) == silence.MAX_TRIES_OF_DEVICE


@pytest.mark.parametrize(
    ("were_connected", "arriving", "is_outage"),
    [
        pytest.param(True, "", True, id="the port is closed"),
        pytest.param(False, "", True, id="the port has always been closed"),
        pytest.param(True, "ab", True, id="the hub's packets are dropped"),
        pytest.param(False, "ab", False, id="two have an old preshared key"),
        pytest.param(True, "abc", False, id="a third device works"),
    ],
)
def test_two_devices_call_in_vain(were_connected, arriving, is_outage):
    handshakes = LostHandshakes()
    verdicts = set()
    latest = int(time.time()) - 30 if were_connected else 0
    for now in range(0, 90, 3):
        peers = {
            name: PeerStatus(
                public_key=name,
                endpoint=f"192.0.2.1:{port}",
                latest_handshake=latest,
                received_bytes=now // 5 if name in arriving else 0,
                sent_bytes=0,
            )
            for port, name in enumerate("abc", 1)
        }
        calls = [OuterPacket(bytes([192, 0, 2, 1]), port, now % 5) for port in (1, 2)]
        handshakes.note(calls, peers, now, time.time())
        verdicts.add(handshakes.silence.verdict(now))
    assert (SilenceStage.OUTAGE in verdicts) == is_outage


@pytest.mark.parametrize(
    ("ports", "handshake_age", "growing", "is_outage"),
    [
        pytest.param((1, 2), 30, "", True, id="the packets are dropped"),
        pytest.param((1,), 30, "", False, id="only one device sends"),
        pytest.param((1, 9), 30, "", False, id="a stranger sends"),
        pytest.param((1, 2), 10**6, "", False, id="their sessions were with the old hub"),
        pytest.param((1, 2), 30, "link", False, id="they arrive while wg fails"),
        pytest.param((1, 2), 30, "peers", False, id="wireguard-go decrypts and discards them"),
    ],
)
def test_two_devices_send_in_vain(ports, handshake_age, growing, is_outage):
    data = LostData()
    verdicts = set()
    for now in range(0, 15, 3):
        peers = {
            name: PeerStatus(
                public_key=name,
                endpoint=f"192.0.2.1:{port}",
                latest_handshake=int(time.time()) - handshake_age,
                received_bytes=now if growing == "peers" else 7,
                sent_bytes=0,
            )
            for port, name in enumerate("ab", 1)
        }
        packets = [OuterPacket(bytes([192, 0, 2, 1]), port, 0.5) for port in ports]
        data.note(packets, peers, now if growing == "link" else 7, now, time.time())
        verdicts.add(data.silence.verdict(now))
    assert (SilenceStage.OUTAGE in verdicts) == is_outage
