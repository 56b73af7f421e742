"""Tunnel peers: each address is assigned once, and a removed peer stays removed."""

from typing import Any

import pytest
from msgspec.structs import replace

from nefia.base.errors import DataDamaged, InvalidArgument
from nefia.state.commands import (
    RecordSightings,
    RemoveTunnelPeerV3,
    RestoreTunnelPeers,
    RestoreTunnelPeersV3,
    SetKeyDisabled,
    validate,
)
from nefia.state.machine import Machine
from nefia.state.records import PeerSighting, Refusal, TunnelPeer
from nefia.state.restore import decode_step, encode_step
from nefia.state.tunnels import peers as tunnels
from tests.state.old_restore import steps
from tests.state.peers import add, addition, at_level_3, key, remove
from tests.state.state_driver import Driver


def states(machine: Machine) -> dict[str, str]:
    return {p.name: p.state(machine.time_ms) for p in machine.tunnels.table.records.values()}


def test_no_address_is_given_twice() -> None:
    driver = Driver()
    assert add(driver, "a").allowed_ips == ("10.0.0.2/32", "fd00::2/128")
    remove(driver, "a")
    driver.machine = driver.restored()
    assert [add(driver, n).allowed_ips[0] for n in "bcd"] == [f"10.0.0.{n}/32" for n in (4, 5, 6)]
    assert driver.refused(addition("e")) == "conflict"
    assert add(driver, "e", networks=("10.0.0.0/29", "10.1.0.0/24")).allowed_ips == ("10.1.0.1/32",)
    add(driver, "by-hand", allowed_ips=("10.0.0.2/32",))


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "a"},
        {"public_key": key("a")},
        {"name": "gone", "public_key": key("gone")},
        {"allowed_ips": ("10.8.1.0/24",)},
        {"allowed_ips": ("10.0.0.0/8",)},
    ],
)
def test_a_value_of_another_peer_is_refused_in_its_tunnel(fields: dict[str, Any]) -> None:
    driver = Driver()
    add(driver, "a", allowed_ips=("10.8.0.0/16",))
    remove(driver, "gone")
    assert driver.refused(addition("b", **fields)) == "conflict"
    add(driver, "b", service="wg1", **fields)


@pytest.mark.parametrize(
    "fields",
    [
        *(
            {"name": name}
            for name in ("", "-x", "a\n", "a b", "$(x)", "a\u202eb", "a\u00a0b", "x" * 41)
        ),
        *({"public_key": text} for text in ("remove", key("a") + "\n", "A" * 42 + "B=")),
        *(
            {"allowed_ips": (text,)}
            for text in ("10.0.0.1/8", "fd00::%a\nb/64", "0.0.0.0/0", "128.0.0.0/1", "::/0")
        ),
        {"endpoint": "192.0.2.1:7\n[Peer]"},
        {"endpoint": "example.org:7"},
        {"keepalive_seconds": 65_536},
        {"sealed_key": b"plain"},
    ],
)
def test_values_that_wg_would_reject_are_refused_on_every_path(fields: dict[str, Any]) -> None:
    driver, command = Driver(), addition("a", **fields)
    record = replace(TunnelPeer("wg0", "a", key("a"), ()), **fields)
    restores = (kind("r", 0, (record,)) for kind in (RestoreTunnelPeers, RestoreTunnelPeersV3))
    for each in (command, at_level_3(command), *restores):
        with pytest.raises(InvalidArgument):
            validate(each)
    assert driver.refused(command) == "invalid_argument", "of a leader that does not check"
    with pytest.raises(DataDamaged):
        Machine.from_records([*driver.machine.snapshot_records(), ("tunnel_peer", record)])


def test_a_repetition_at_a_leader_with_another_file_has_the_same_answer() -> None:
    driver = Driver()
    assert driver.do(addition("a"), "r") == driver.do(addition("a", reserved=()), "r")


def test_an_expired_peer_can_be_added_again() -> None:
    driver = Driver()
    first = add(driver, "a", lifetime_ms=5, sealed_key=bytes(48))
    assert driver.restored().next_expiry_ms() == driver.now_ms + 5
    driver.wait(5)
    add(driver, "b")
    assert states(driver.machine) == {"a": "expired", "b": "active"}
    assert driver.machine.next_expiry_ms() is None
    assert add(driver, "a") == replace(first, expires_ms=0)


def test_a_restore_brings_peers_but_none_that_was_removed_or_has_expired() -> None:
    driver, empty = Driver(), Driver()
    add(driver, "stays")
    add(driver, "stolen")
    add(driver, "guest", lifetime_ms=5)
    saved = list(driver.machine.snapshot_records())
    driver.wait(5)
    remove(driver, "stolen")
    later = add(driver, "later")
    for step in steps("r", saved, 1):
        for each in (driver, empty):
            each.do(decode_step(encode_step(step)))
    assert states(driver.machine) == {
        "stays": "active",
        "stolen": "removed",
        "guest": "expired",
        "later": "expired",
    }
    assert driver.refused(addition("next")) == "conflict", "no address has become free"
    assert add(driver, "later", name="again") == replace(later, name="again")
    assert len(states(empty.machine)) == 3
    remove(driver, "stays")
    assert states(driver.restored())["stays"] == "removed"
    assert driver.restored().digest() == driver.machine.digest()


@pytest.mark.parametrize("public_key", [key("a"), key("b")])
def test_a_restore_with_conflicting_peers_is_refused(public_key: str) -> None:
    driver = Driver()
    peer = add(driver, "a")
    twin, saved = replace(peer, public_key=public_key), list(driver.machine.snapshot_records())
    with pytest.raises(DataDamaged):
        Machine.from_records([*saved, ("tunnel_peer", twin)])
    begin, _, end = steps("r", saved, 1)
    driver.do(begin)
    driver.do(RestoreTunnelPeers("r", 0, (peer, twin)))
    assert isinstance(driver.do(end), Refusal)


def test_there_is_room_to_remove_when_there_is_none_to_add(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "MAX_NETWORKS", 3)
    driver = Driver()
    add(driver, "a")
    assert driver.refused(addition("b")) == "too_large"
    for name in "axyz":
        remove(driver, name)


def test_an_addition_is_compared_only_with_overlapping_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    driver, compared = Driver(), list[TunnelPeer]()
    for number in range(20):
        add(driver, f"p{number}", allowed_ips=(f"fd00:{number + 1}::/32",))
    add(driver, "p1", allowed_ips=("10.1.0.0/16",))
    monkeypatch.setattr(tunnels, "find_conflict", lambda peers, _: compared.extend(peers))
    add(driver, "new", name="p9", allowed_ips=("fd00:2::/31", "fd00:6::7/128"))
    assert sorted(each.name for each in compared) == ["p2", "p5", "p9", "p9"]


@pytest.mark.parametrize(
    "fields", [{"name": "Jürgen"}, {"name": "太郎"}, {"keepalive_seconds": 25}]
)
def test_values_that_the_last_release_refuses_need_level_3(fields) -> None:
    driver, command = Driver(), addition("a", **fields)
    assert driver.refused(command) == "invalid_argument"
    peer = driver.do(at_level_3(command)).peer
    assert driver.restored().digest() == driver.machine.digest()
    _, part, _ = steps("r", list(driver.machine.snapshot_records()), 1)
    assert (part.level, part.peers) == (3, (peer,))
    with pytest.raises(InvalidArgument):
        validate(RestoreTunnelPeers("r", 0, (peer,)))


def test_a_repetition_after_the_upgrade_has_the_same_answer() -> None:
    driver = Driver()
    assert driver.do(addition("a"), "r") == driver.do(at_level_3(addition("a")), "r")


def test_removed_peers_hold_their_addresses_and_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "MAX_NETWORKS", 2)
    monkeypatch.setattr(tunnels, "MAX_LIVE_NETWORKS", 2)
    monkeypatch.setattr(tunnels, "MAX_KEYS", 3)
    driver = Driver()
    site = addition("a", allowed_ips=("10.0.0.2/32", "10.8.0.0/16"))
    driver.do(at_level_3(site))
    assert driver.refused(at_level_3(addition("b"))) == "too_large"
    assert driver.do(RemoveTunnelPeerV3("wg0", "a", key("a"))).peer.allowed_ips == ("10.0.0.2/32",)
    assert driver.refused(at_level_3(site)) == "conflict"
    assert driver.do(at_level_3(addition("b"))).peer.allowed_ips[0] == "10.0.0.4/32"
    for name in "bxyz":
        assert driver.do(RemoveTunnelPeerV3("wg0", name, key(name))).changed
    assert driver.refused(at_level_3(addition("c"))) == "too_large"
    assert [count for count, *_ in driver.restored().tunnels.usage(3)] == [0, 5]


def test_a_disabled_peer_keeps_its_name_and_address_and_no_restore_enables_it() -> None:
    driver, empty = Driver(), Driver()
    peer = add(driver, "a")
    driver.do(SetKeyDisabled(key("a"), True))
    for conflict in ({"name": "a"}, {"allowed_ips": peer.allowed_ips}):
        assert driver.refused(addition("b", **conflict)) == "conflict"
    saved = list(driver.machine.snapshot_records())
    driver.do(SetKeyDisabled(key("later"), True))
    for step in steps("r", saved, 1):
        for each in (driver, empty):
            each.do(decode_step(encode_step(step)))
    assert set(empty.machine.tunnels.disabled.records) == {key("a")}
    assert set(driver.restored().tunnels.disabled.records) == {key("a"), key("later")}
    before = driver.machine.tunnels.digest()
    driver.do(SetKeyDisabled(key("a"), False))
    assert set(driver.machine.tunnels.disabled.records) == {key("later")}
    assert driver.restored().tunnels.digest() == driver.machine.tunnels.digest() != before


def test_sightings_are_kept_forgotten_and_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "MAX_ALL_KEYS", 2)
    driver = Driver()
    a, b, c = (PeerSighting("wg0", key(name), "192.0.2.7:1", 5) for name in "abc")
    driver.do(RecordSightings((a, b)))
    assert driver.refused(RecordSightings((c,))) == "too_large"
    assert driver.refused(RecordSightings((replace(a, endpoint="x\n:1"),))) == "invalid_argument"
    driver.do(RecordSightings((replace(a, handshake=6), replace(b, endpoint=""))))
    assert list(driver.restored().tunnels.sightings.records.values()) == [replace(a, handshake=6)]


def test_a_new_keepalive_leaves_the_endpoint() -> None:
    driver = Driver()
    add(driver, "a", endpoint="192.0.2.7:1", keepalive_seconds=5)
    peer = driver.do(at_level_3(addition("a", keepalive_seconds=9))).peer
    assert (peer.endpoint, peer.keepalive_seconds) == ("192.0.2.7:1", 9)


@pytest.mark.parametrize(("level", "kept"), [(2, 1), (3, 2)])
def test_a_restore_keeps_addresses_by_the_limit_in_force(monkeypatch, level, kept) -> None:
    monkeypatch.setattr(tunnels, "MAX_NETWORKS", 2)
    driver = Driver()
    saved = list(driver.machine.snapshot_records())
    for name in "ab":
        driver.do(at_level_3(addition(name)))
    for step in steps("r", saved, 1, level):
        driver.do(step)
    assert len(states(driver.machine)) == kept
