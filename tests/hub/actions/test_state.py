"""The state's own rules, which hold even if an entry has come between the leader's check and its
command, and what restores do to grants."""

import pytest
from msgspec.structs import replace

from nefia.raft.configuration import RECOVERED, Configuration, Member, Note
from nefia.state import commands as c
from nefia.state.records import Denial, Grant, GrantKind, Identity, TunnelOutcome
from tests.state.peers import key, restore, v4
from tests.state.state_driver import HOUR_MS, Driver

pytestmark = pytest.mark.slow

BOB = Grant("b" * 64, GrantKind.SIGN_IN, "wg0", "Bob", identity=Identity("https://id", "bob"))
EVE = replace(BOB, hash="e" * 64, identity=Identity("https://id", "eve"))
INVITATION = Grant("1" * 64, GrantKind.INVITATION, "wg0", "anna")
LINK = Grant("2" * 64, GrantKind.LINK, "wg0", "ada")
REMOVAL = c.RemoveTunnelPeerV4("wg0", "phone", key("phone"))


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    for grant in (BOB, EVE, INVITATION, LINK):
        driver.do(c.AddGrant(grant, HOUR_MS))
    assert isinstance(driver.do(c.AddPeerByGrant(BOB.hash, v4("phone"), 2)), TunnelOutcome)
    return driver


def of_phone(driver: Driver, grant: Grant, change: c.PeerChange) -> c.ChangePeerByGrant:
    seen = driver.machine.tunnels.table.records["wg0", key("phone")].allowed_ips
    return c.ChangePeerByGrant(grant.hash, change, seen, is_staff=True)


def test_an_invitation_and_a_link_work_once(driver):
    use = c.AddPeerByGrant(INVITATION.hash, v4("anna"))
    added = driver.do(use)
    assert driver.do(use) == replace(added, changed=False)
    assert driver.do(replace(use, addition=v4("other"))) == Denial("used")
    first = Grant("3" * 64, GrantKind.SIGN_IN, "wg0", "ada")
    assert not isinstance(driver.do(c.AddGrant(first, HOUR_MS, LINK.hash)), Denial)
    second = replace(first, hash="4" * 64)
    assert driver.do(c.AddGrant(second, HOUR_MS, LINK.hash)) == Denial("bad_link")


def test_an_addition_takes_no_known_key_and_keeps_to_the_limit(driver):
    assert driver.do(c.AddPeerByGrant(EVE.hash, v4("phone"), 2)) == Denial("key_known")
    assert driver.do(c.AddPeerByGrant(BOB.hash, v4("laptop"), 1)) == Denial("limit")


def test_a_change_is_judged_by_the_state_to_which_it_applies(driver):
    removal = of_phone(driver, BOB, REMOVAL)
    assert driver.do(of_phone(driver, EVE, REMOVAL)) == Denial("no_such_peer")
    driver.do(c.SetKeyDisabled(key("phone"), is_disabled=True))
    assert driver.do(removal) == Denial("disabled")
    driver.do(v4("phone", allowed_ips=("192.168.7.0/24",)))
    assert driver.do(removal) == Denial("routed")


def test_a_revoked_sign_in_stops_the_commands_that_are_under_way(driver):
    driver.do(c.RevokeGrants(BOB.id))
    for command in (
        of_phone(driver, BOB, REMOVAL),
        c.AddPeerByGrant(BOB.hash, v4("laptop"), 2),
        c.RenewDevices(BOB.hash, (key("phone"),), 1, ""),
        c.AddGrant(replace(INVITATION, hash="5" * 64), 1, BOB.hash),
        c.RevokeGrants("", by=BOB.hash),
    ):
        assert driver.do(command) == Denial("signed_out")


def test_a_snapshot_keeps_grants_and_an_older_restore_voids_them_but_keeps_the_owners(driver):
    loaded = driver.restored()
    assert loaded.digest() == driver.machine.digest()
    assert len(loaded.tunnels.grants.table.records) == 4
    restore(driver, list(driver.machine.snapshot_records()))
    assert not driver.machine.tunnels.grants.table.records
    driver.do(c.AddGrant(BOB, HOUR_MS))
    assert isinstance(driver.do(of_phone(driver, BOB, REMOVAL)), TunnelOutcome)


@pytest.mark.parametrize(("kind", "left"), [(RECOVERED, 0), ("added", 4)])
def test_a_recovery_voids_all_grants(driver, kind, left):
    """`nefia restore` begins its cluster with the same entry."""
    machine = driver.machine
    configuration = Configuration((Member("n1", "n1:9700", True),), note=Note(kind, "n1"))
    machine.configure(machine.applied_index + 1, 2, configuration)
    assert len(machine.tunnels.grants.table.records) == left
