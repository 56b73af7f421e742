"""What the leader makes of requests about settings, names, rotation and old addresses."""

import pytest

from nefia.api.hub import tunnels as api
from nefia.api.values import Duration
from nefia.base.errors import Conflict, InvalidArgument
from nefia.hub.peers import peer_settings
from nefia.hub.peers.address_reuse import reusable_addresses
from nefia.state.commands import AddTunnelPeerV3, RemoveTunnelPeerV3, SetKeyDisabled
from tests.hub.peers.leader import Leader
from tests.state.peers import key
from tests.state.state_driver import DAY_MS

COMPOSED, DECOMPOSED = "Ren\u00e9", "Rene\u0301"


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_two_forms_of_a_name_are_one_name(leader: Leader) -> None:
    assert leader.add(DECOMPOSED, "a").name == COMPOSED
    for name in (COMPOSED, DECOMPOSED):
        assert leader.directory.require(name).public_key == key("a")
        with pytest.raises(Conflict, match="already"):
            leader.add(name, "b")


def test_a_name_that_a_release_stored_decomposed_is_found_and_taken(leader: Leader) -> None:
    leader.do(AddTunnelPeerV3("wg0", DECOMPOSED, key("a"), ("10.0.0.3/32",)))
    assert leader.directory.require(COMPOSED).public_key == key("a")
    assert leader.add(COMPOSED, "a", owner="R").name == DECOMPOSED
    with pytest.raises(Conflict, match="already"):
        leader.add(COMPOSED, "b")
    leader.remove(COMPOSED)
    assert leader.directory.find(COMPOSED).state == "removed"
    assert leader.add(DECOMPOSED, "b").name == COMPOSED
    assert leader.directory.require(DECOMPOSED).public_key == key("b")


def test_two_forms_that_a_release_stored_both_stay_reachable(leader: Leader) -> None:
    forms = {"a": "\u1ec7", "b": "e\u0323\u0302"}
    for number, (of, name) in enumerate(forms.items(), 3):
        leader.do(AddTunnelPeerV3("wg0", name, key(of), (f"10.0.0.{number}/32",)))
    for of, name in forms.items():
        assert leader.directory.require(name).public_key == key(of)
        assert leader.add(name, of, group="staff").name == name
        assert leader.do(leader.directory.rotation(name, key(of * 2), "", {})).peer.name == name
    with pytest.raises(Conflict, match="several Unicode forms"):
        leader.directory.find("\u00ea\u0323")


def test_a_name_that_composing_would_spoil_is_kept(leader: Leader) -> None:
    name = "\u0958" * 40  # Each becomes two characters.
    assert leader.add(name, "a").name == name
    assert leader.directory.require(name).public_key == key("a")


def test_a_rotation_locks_out_a_key_that_the_file_still_has(leader: Leader) -> None:
    before = leader.admitted()[key("old")]
    for former, new in (("old", "new"), ("new", "newer")):
        leader.do(leader.directory.rotation("old", key(new), "", {}))
        admitted = leader.admitted()
        assert key(former) not in admitted
        assert key(former) in leader.directory.registry.blocked_keys("wg0")
        for setting in ("name", "networks", "preshared_key", "keepalive"):
            assert getattr(admitted[key(new)], setting) == getattr(before, setting)
    leader.do(leader.directory.rotation("old", key("last"), key("other"), {}))
    assert leader.admitted()[key("last")].preshared_key == key("other")


@pytest.mark.parametrize(
    ("name", "new", "cause"),
    [
        ("old", "dynamic", "knows this key"),
        ("old", "hub", "own key"),
        ("dynamic", "n", "host name"),
    ],
)
def test_a_rotation_that_cannot_work_is_refused(leader: Leader, name, new, cause) -> None:
    with pytest.raises(Conflict, match=cause):
        leader.directory.rotation(name, key(new), "", {})


def test_a_peer_of_the_file_gets_no_settings_and_no_default_lifetime(leader: Leader) -> None:
    with pytest.raises(Conflict, match="only in the tunnel's file"):
        peer_settings.as_addition(leader.directory, api.TunnelSet(name="old", owner="Olga"))
    leader.defaults(lifetime=Duration("1h"))
    as_in_file = {"allowed_ips": ("10.0.0.2/32", "10.8.0.0/16"), "preshared_key": key("shared")}
    assert leader.add("old", **as_in_file).expires_ms == 0
    assert leader.add("guest").expires_ms == leader.driver.now_ms + 3_600_000


def test_an_mtu_too_small_for_the_routes_is_refused(leader: Leader) -> None:
    leader.add("a", client=api.ClientParams(mtu=900))
    with pytest.raises(InvalidArgument, match="MTU of at least 1280"):
        leader.add("a", client=api.ClientParams(routes=("::/0",)))
    with pytest.raises(InvalidArgument, match="MTU of at least 1280"):
        leader.defaults(client=api.ClientParams(routes=("::/0",), mtu=900))


class TestReuse:
    def test_it_needs_the_setting_and_takes_the_oldest_address_first(self, leader: Leader) -> None:
        addresses = {name: leader.add(name).allowed_ips for name in "abcd"}
        for name in "cb":
            leader.remove(name)
            leader.driver.wait(DAY_MS)
        with pytest.raises(Conflict, match="no free address"):
            leader.add("e")
        leader.defaults(reuse_addresses_after=Duration("48h"))
        assert leader.add("e").allowed_ips == addresses["c"]
        leader.remove("e")
        with pytest.raises(Conflict, match="no free address"):
            leader.add("f")
        leader.driver.wait(DAY_MS)
        assert leader.add("f").allowed_ips == addresses["b"]

    def test_an_address_that_somebody_may_use_again_is_not_offered(self, leader: Leader) -> None:
        leader.defaults(reuse_addresses_after=Duration("1h"))
        leader.add("expired", expires=Duration("1s"))
        leader.add("disabled")
        leader.do(SetKeyDisabled(key("disabled"), True))
        leader.add("rotated")
        leader.do(leader.directory.rotation("rotated", key("new"), "", {}))
        leader.add("within")
        leader.add("outside", allowed_ips=("10.7.0.1/32",))
        for name in ("old", "within", "outside"):
            leader.remove(name)
        leader.add("site", allowed_ips=("10.0.0.6/31",), expires=Duration("1s"))
        leader.driver.wait(DAY_MS)
        assert reusable_addresses(leader.directory, leader.driver.now_ms) == ()

    def test_a_removal_by_a_release_counts_from_the_setting(self, leader: Leader) -> None:
        address = leader.do(
            AddTunnelPeerV3("wg0", "a", key("a"), ("10.0.0.3/32",))
        ).peer.allowed_ips
        leader.do(RemoveTunnelPeerV3("wg0", "a", key("a")))
        leader.driver.wait(DAY_MS)
        leader.defaults(reuse_addresses_after=Duration("1s"))
        assert reusable_addresses(leader.directory, leader.driver.now_ms + 999) == ()
        assert reusable_addresses(leader.directory, leader.driver.now_ms + 1000) == address


def test_filters(leader: Leader) -> None:
    leader.add("phone", owner=DECOMPOSED, group="staff", expires=Duration("48h"))
    leader.add("laptop", owner=COMPOSED, expires=Duration("1h"))
    leader.add("gone", group="staff")
    leader.remove("gone")
    assert leader.listed(owner=COMPOSED) == leader.listed(search="REN\u00c9") == ["laptop", "phone"]
    assert leader.listed(group="staff") == leader.listed(search=key("phone")) == ["phone"]
    assert leader.listed(group="staff", removed=True) == ["gone", "phone"]
    assert leader.listed(search="10.8.") == ["old"]
    assert leader.listed(expires_within=Duration("24h")) == ["laptop"]
    leader.driver.wait(DAY_MS)
    assert leader.listed(expires_within=Duration("24h")) == ["phone"]


def test_if_needed_compares_the_settings_that_a_peer_has(leader: Leader) -> None:
    leader.add(
        "a", owner="Anna", client=api.ClientParams(dns=("10.0.0.1",)), expires=Duration("1h")
    )
    client = api.ClientParams(dns=(), routes=("10.5.0.0/16",))
    asked = api.TunnelAdd("a", key("a"), group="staff", client=client, unset=("expires", "mtu"))
    found = leader.directory.require("a").differences(asked)
    assert {each.setting: (each.has, each.asked) for each in found} == {
        "expires": ("set", "unset"),
        "group": ("none", "staff"),
        "client.dns": ("10.0.0.1", "none"),
    }
