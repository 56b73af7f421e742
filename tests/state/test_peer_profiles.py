"""Feature level 4 for tunnel peers: profiles, defaults, rotation and the reuse of addresses."""

from typing import Any

import pytest
from msgspec.structs import replace

from nefia.base.errors import DataDamaged
from nefia.state.commands import (
    RemoveTunnelPeerV3,
    RemoveTunnelPeerV4,
    RestoreTunnelPeersV4,
    SetKeyDisabled,
    SetTunnelDefaults,
)
from nefia.state.machine import Machine
from nefia.state.records import ClientSettings, PeerProfile, TunnelDefaults, TunnelPeer
from nefia.state.tunnels import peers, profiles
from tests.state.old_restore import steps
from tests.state.peers import addition, at_level_3, key, restore, rotation, v4
from tests.state.state_driver import DAY_MS, Driver

OFFICE = ClientSettings(routes=("192.168.1.0/24",), dns=("192.168.1.53",))


def profile(driver: Driver, of: str) -> PeerProfile:
    """Return the profile, after checking that a snapshot gives the same state."""
    loaded = driver.restored()
    assert loaded.digest() == driver.machine.digest()
    assert loaded.budget.used_bytes == driver.machine.budget.used_bytes
    return loaded.tunnels.profiles.of("wg0", key(of))


def record(driver: Driver, of: str) -> TunnelPeer:
    return driver.machine.tunnels.table.records["wg0", key(of)]


def test_changing_one_thing_keeps_the_rest() -> None:
    driver = Driver()
    first = driver.do(v4("a", lifetime_ms=DAY_MS, owner="Anna", group="guests", client=OFFICE))
    driver.wait(5_000)
    again = driver.do(v4("a", default_lifetime_ms=9))
    assert (again.peer, again.changed) == (first.peer, False)
    changed = driver.do(v4("a", client=ClientSettings(dns=(), keepalive=0), unset=("group",)))
    assert (changed.peer, changed.changed) == (first.peer, True)
    client = replace(OFFICE, dns=(), keepalive=0)
    assert profile(driver, "a") == PeerProfile("wg0", key("a"), "Anna", "", client)
    everything = ("owner", "expires", *ClientSettings.__struct_fields__)
    assert driver.do(v4("a", unset=everything)).peer.expires_ms == 0
    assert not driver.machine.tunnels.profiles.table.records


def test_an_update_does_not_revive_an_expired_peer() -> None:
    driver = Driver()
    driver.do(v4("a", lifetime_ms=1_000))
    driver.wait(1_000)
    assert driver.do(v4("a", owner="Anna")).peer.state(driver.now_ms) == "expired"
    assert driver.do(v4("a", lifetime_ms=1_000)).peer.state(driver.now_ms) == "active"


def test_an_entry_of_level_3_keeps_its_effect() -> None:
    driver = Driver()
    driver.do(at_level_3(addition("a", lifetime_ms=DAY_MS)))
    assert driver.do(at_level_3(addition("a"))).peer.expires_ms == 0
    driver.do(RemoveTunnelPeerV3("wg0", "a", key("a")))
    restore(driver, list(Driver().machine.snapshot_records()), level=3)
    assert {kind for kind, _ in driver.machine.tunnels.records()} == {"tunnel_peer"}


def test_a_retry_gets_its_answer_after_the_level_has_risen() -> None:
    driver = Driver()
    first = driver.do(at_level_3(addition("a")), "id")
    assert driver.do(v4("a", default_lifetime_ms=5), "id") == first
    assert driver.refused(v4("a", owner="Anna"), "id") == "conflict"


def test_the_default_lifetime_is_for_new_peers_that_ask_for_none() -> None:
    driver = Driver()
    asked = {"a": {}, "b": {"lifetime_ms": 5}, "c": {"unset": ("expires",)}}
    added = [driver.do(v4(n, default_lifetime_ms=9, **more)).peer for n, more in asked.items()]
    assert [each.expires_ms for each in added] == [driver.now_ms + 9, driver.now_ms + 5, 0]


@pytest.mark.parametrize(
    "fields",
    [
        {"owner": "a\nb"},
        {"owner": "\u202ea"},
        {"owner": "a" * 256},
        {"group": "two words"},
        {"unset": ("name",)},
        {"reusable": ("127.0.0.1/32",)},
        {"client": ClientSettings(dns=("a\nPostUp = reboot",))},
        {"client": ClientSettings(routes=("10.0.0.1/8",))},
        {"client": ClientSettings(mtu=0)},
        {"client": ClientSettings(keepalive=-1)},
    ],
)
def test_every_node_checks_the_values(fields: dict[str, Any]) -> None:
    driver = Driver()
    assert driver.refused(v4("a", **fields)) == "invalid_argument"
    assert not list(driver.machine.tunnels.records())


def test_settings_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(profiles, "MAX_CLIENT_TEXTS", 3)
    monkeypatch.setattr(profiles, "MAX_DEFAULTS", 1)
    driver = Driver()
    driver.do(v4("a", client=OFFICE))
    assert driver.refused(v4("b", client=OFFICE)) == "too_large"
    driver.do(RemoveTunnelPeerV4("wg0", "a", key("a")))
    assert driver.do(v4("b", client=OFFICE)).changed
    driver.do(SetTunnelDefaults("wg0", OFFICE))
    assert driver.refused(SetTunnelDefaults("wg1", OFFICE)) == "too_large"


def test_defaults_change_one_by_one() -> None:
    driver = Driver()
    driver.do(SetTunnelDefaults("wg0", OFFICE, reuse_after_ms=5))
    since_ms = driver.now_ms
    driver.wait(1_000)
    driver.do(SetTunnelDefaults("wg0", lifetime_ms=7, reuse_after_ms=6, unset=("dns",)))
    expected = TunnelDefaults("wg0", replace(OFFICE, dns=None), 7, 6, since_ms)
    assert driver.restored().tunnels.profiles.defaults.records["wg0"] == expected
    driver.do(SetTunnelDefaults("wg0", unset=("routes", "lifetime", "reuse_addresses_after")))
    assert driver.machine.tunnels.digest() == Machine().tunnels.digest()


class TestRotation:
    def test_the_new_key_gets_everything_and_the_old_is_revoked(self) -> None:
        driver = Driver()
        link = {"endpoint": "192.0.2.7:1", "keepalive_seconds": 5, "sealed_key": bytes(48)}
        old = driver.do(v4("a", lifetime_ms=DAY_MS, owner="Anna", client=OFFICE, **link)).peer
        before = profile(driver, "a")
        outcome = driver.do(rotation("a", "new", sealed_key=b"s" * 48), "id")
        assert outcome.peer == replace(old, public_key=key("new"), sealed_key=b"s" * 48)
        assert profile(driver, "new") == replace(before, public_key=key("new"))
        assert record(driver, "a") == TunnelPeer("wg0", "a", key("a"), (), is_removed=True)
        assert driver.do(rotation("new", "new"), "id") == outcome, "a retry"
        assert driver.refused(v4("a")) == "conflict"
        assert driver.refused(rotation("new", "a")) == "conflict"
        assert driver.refused(rotation("a", "newer")) == "not_found"

    def test_a_disabled_peer_stays_disabled(self) -> None:
        driver = Driver()
        driver.do(v4("a"))
        driver.do(SetKeyDisabled(key("a"), True))
        driver.do(rotation("a", "new"))
        assert key("new") in driver.machine.tunnels.disabled.records

    def test_a_peer_of_the_file_moves_to_the_cluster(self) -> None:
        driver, in_file = Driver(), TunnelPeer("wg0", "a", key("a"), ("10.0.0.9/32",))
        assert driver.refused(rotation("a", "new")) == "not_found"
        peer = driver.do(rotation("a", "new", in_file=in_file)).peer
        assert peer == replace(in_file, public_key=key("new"))
        assert record(driver, "a").is_removed
        assert driver.refused(rotation("a", "newer", in_file=in_file)) == "not_found"

    def test_a_refusal_changes_nothing(self, monkeypatch: pytest.MonkeyPatch) -> None:
        driver = Driver()
        taken = driver.do(v4("a", owner="Anna")).peer.allowed_ips
        driver.do(v4("b"))
        before = driver.machine.tunnels.digest()
        assert driver.refused(rotation("a", "b")) == "conflict"
        in_file = TunnelPeer("wg0", "f", key("f"), taken)
        assert driver.refused(rotation("f", "new", in_file=in_file)) == "conflict"
        monkeypatch.setattr(peers, "MAX_KEYS", 2)
        assert driver.refused(rotation("a", "new")) == "too_large"
        assert driver.machine.tunnels.digest() == before

    def test_no_restore_brings_the_old_key_back(self) -> None:
        driver = Driver()
        address = driver.do(v4("a")).peer.allowed_ips
        saved = list(driver.machine.snapshot_records())
        driver.do(rotation("a", "new"))
        restore(driver, saved)
        assert record(driver, "a").is_removed
        assert driver.do(v4("b")).peer.allowed_ips != address


def test_an_address_is_reused_only_when_no_unused_one_is_left() -> None:
    driver = Driver()
    first = driver.do(v4("a")).peer.allowed_ips
    driver.do(RemoveTunnelPeerV4("wg0", "a", key("a")))
    assert {driver.do(v4(n, reusable=first)).peer.allowed_ips for n in "bcd"}.isdisjoint({first})
    assert "nefia tunnel defaults" in driver.do(v4("e")).message
    assert driver.do(v4("e", reusable=first)).peer.allowed_ips == (first[0], "fd00::6/128")
    assert driver.refused(v4("f", reusable=first)) == "conflict"


def test_a_restore_replaces_the_settings_and_keeps_the_times_of_removals() -> None:
    driver, empty = Driver(), Driver()
    many = ClientSettings(routes=tuple(f"10.{n // 250}.{n % 250}.0/24" for n in range(1_000)))
    for number in range(20):
        driver.do(v4(f"p{number}", allowed_ips=(f"10.9.0.{number}/32",), client=many))
    driver.do(v4("a", owner="Anna"))
    driver.do(SetTunnelDefaults("wg0", OFFICE))
    saved, digest = list(driver.machine.snapshot_records()), driver.machine.tunnels.digest()
    restore(empty, saved)
    assert empty.machine.tunnels.digest() == digest

    driver.do(RemoveTunnelPeerV4("wg0", "a", key("a")))
    removed_ms = driver.now_ms
    driver.wait(1_000)
    driver.do(RemoveTunnelPeerV4("wg0", "a", key("a")))
    driver.do(v4("later", owner="Lea"))
    driver.do(SetTunnelDefaults("wg0", lifetime_ms=5))
    restore(driver, saved)
    assert profile(driver, "a") == PeerProfile("wg0", key("a"), "Anna", removed_ms=removed_ms)
    assert profile(driver, "later") == PeerProfile("wg0", key("later"), removed_ms=driver.now_ms)
    assert driver.machine.tunnels.profiles.defaults.records["wg0"] == TunnelDefaults("wg0", OFFICE)
    driver.do(v4("later"))
    assert profile(driver, "later") == PeerProfile("wg0", key("later"))


def test_a_snapshot_with_settings_needs_level_4_to_be_restored() -> None:
    driver = Driver()
    driver.do(v4("a"))
    assert max(each.level for each in steps("r", driver.machine.snapshot_records(), 1, 3)) == 3
    driver.do(v4("a", owner="Anna"))
    assert max(each.level for each in steps("r", driver.machine.snapshot_records(), 1, 3)) == 4


def test_invalid_settings_are_neither_loaded_nor_restored() -> None:
    saved = list(Driver().machine.snapshot_records())
    stray, defaults = PeerProfile("wg0", key("a"), "Anna"), TunnelDefaults("wg0", OFFICE)
    for more in (
        [("peer_profile", replace(stray, owner="\n"))],
        [("tunnel_defaults", defaults)] * 2,
    ):
        with pytest.raises(DataDamaged):
            Machine.from_records([*saved, *more])
    driver = Driver()
    driver.do(next(steps("r", saved, 1)))
    assert driver.refused(RestoreTunnelPeersV4("r", 0, (), profiles=(stray,))) == "invalid_argument"
