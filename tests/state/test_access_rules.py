"""The replicated access rules of tunnels."""

import pytest
from msgspec.structs import replace

from nefia.api.hub.access import MAX_GROUP_RULES, MAX_RULES, Rule, described
from nefia.base.errors import DataDamaged
from nefia.state.commands import AllowAccess, EndAccess, RevokeAccess, SetAccess
from nefia.state.machine import Machine
from nefia.state.records import (
    AccessPolicy,
    AccessRule,
    Denial,
    TunnelAccess,
)
from nefia.state.tunnels.validation import MAX_RESTRICTED_TUNNELS
from tests.state.old_restore import steps
from tests.state.peers import restore
from tests.state.state_driver import Driver
from tests.state.wire_records import POLICY

WEB = AllowAccess("wg0", "guests", ("10.1.0.0/16", "hub"), ("443/tcp", "icmp"))


def stored(driver: Driver) -> TunnelAccess | None:
    """Return the record, after checking that a snapshot gives the same state."""
    loaded = driver.restored()
    assert loaded.digest() == driver.machine.digest()
    return loaded.tunnels.access.table.records.get("wg0")


def test_rules_are_added_once_and_revoked_by_target_or_port() -> None:
    driver = Driver()
    for _ in range(2):
        driver.do(WEB)
    driver.do(AllowAccess("wg0", "staff", ("any",), default="group:guests"))
    assert len(stored(driver).rules) == 5
    driver.do(RevokeAccess("wg0", "guests", ports=("icmp",)))
    driver.do(RevokeAccess("wg0", "guests", ("hub",)))
    assert stored(driver).shown_for("") == (Rule("10.1.0.0/16", "443/tcp"),)
    assert stored(driver).rules_of("gusets") == ()


def test_a_revocation_with_a_typo_changes_nothing() -> None:
    driver = Driver()
    assert driver.refused(RevokeAccess("wg0", "guests")) == "not_found"
    assert stored(driver) is None
    driver.do(WEB)
    before = stored(driver)
    assert driver.refused(RevokeAccess("wg0", "guests", ("hub", "10.1.0.0/24"))) == "not_found"
    assert stored(driver) == before


def test_only_ending_the_rules_opens_a_tunnel() -> None:
    driver = Driver()
    unrestricted = list(driver.machine.snapshot_records())
    driver.do(WEB)
    driver.do(RevokeAccess("wg0", "guests"))
    restore(driver, unrestricted)
    assert stored(driver) == TunnelAccess("wg0", "none")
    driver.do(EndAccess("wg0"))
    assert stored(driver) is None


def test_a_restore_brings_the_rules_back_and_needs_level_4() -> None:
    driver, empty = Driver(), Driver()
    driver.do(WEB)
    saved, before = list(driver.machine.snapshot_records()), stored(driver)
    assert max(each.level for each in steps("r", saved, 1, 3)) == 4
    driver.do(AllowAccess("wg0", "guests", ("any",), default="any"))
    for each in (driver, empty):
        restore(each, saved)
        assert stored(each) == before


@pytest.mark.parametrize(
    "command",
    [
        *(AllowAccess("wg0", "a", (to,)) for to in ("", "10.0.0.1/8", "group:", "all", "::/0\n")),
        *(AllowAccess("wg0", "a", ("hub",), (it,)) for it in ("", "22", "0/tcp", "9-8/udp")),
        AllowAccess("wg0", "a", ("hub",), ("65536/tcp",)),
        AllowAccess("wg0", "", ("hub",)),
        AllowAccess("wg0", default="hub"),
    ],
)
def test_invalid_rules_are_refused(command: AllowAccess) -> None:
    assert Driver().machine.tunnels.access.change(command, 0).code == "invalid_argument"


def test_invalid_records_are_not_loaded() -> None:
    saved = list(Driver().machine.snapshot_records())
    for more in ([TunnelAccess("wg0", rules=(AccessRule("a", ""),))], [TunnelAccess("wg0")] * 2):
        with pytest.raises(DataDamaged):
            Machine.from_records([*saved, *(("tunnel_access", each) for each in more)])


def test_the_rules_are_bounded() -> None:
    driver, ports = Driver(), tuple(f"{n + 1}/tcp" for n in range(MAX_GROUP_RULES))
    for number in range(MAX_RULES // MAX_GROUP_RULES):
        driver.do(AllowAccess("wg0", f"g{number}", ("hub",), ports))
        assert driver.refused(AllowAccess("wg0", f"g{number}", ("peers",))) == "too_large"
    assert driver.refused(AllowAccess("wg0", "more", ("hub",))) == "too_large"
    for number in range(1, MAX_RESTRICTED_TUNNELS):
        driver.do(AllowAccess(f"wg{number}"))
    assert driver.refused(AllowAccess("more")) == "too_large"


def test_a_policy_replaces_only_the_one_against_which_it_was_judged() -> None:
    driver = Driver()
    command = SetAccess("wg0", POLICY, replaces=AccessPolicy().digest)
    assert driver.do(replace(command, by="0" * 64)) == Denial("signed_out")
    driver.do(WEB)
    assert driver.refused(command) == "conflict"
    driver.do(replace(command, replaces=stored(driver).policy.digest))
    assert stored(driver).policy == POLICY


def test_a_restore_carries_a_whole_policy_and_no_expectation_stops_it() -> None:
    driver = Driver()
    driver.do(AllowAccess("wg0", "staff", ("any",)))
    open_to_staff = list(driver.machine.snapshot_records())
    driver.do(SetAccess("wg0", POLICY, replaces=stored(driver).policy.digest))
    with_exception = list(driver.machine.snapshot_records())
    assert max(each.needed_level for each in steps("r", with_exception, 1, 7)) == 8
    restore(driver, open_to_staff)
    assert stored(driver).shown_for("staff") == (Rule("any"),)
    restore(driver, with_exception)
    assert stored(driver).policy == POLICY


def test_an_exception_that_another_rule_opens_is_not_described_as_closed() -> None:
    office = Rule("10.1.0.0/24", excluded=("10.1.0.20/32",))
    assert described([office]) == "10.1.0.0/24 except 10.1.0.20/32"
    assert described([office, Rule("10.1.0.20/32")]) == "10.1.0.0/24, 10.1.0.20/32"
