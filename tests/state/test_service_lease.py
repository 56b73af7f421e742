"""The record of who runs the services, and the values that services store."""

from nefia.raft.timing import first_of_next_epoch
from nefia.state.cluster.placement import DRAINED, YES
from nefia.state.commands import AcquireTenure, PledgeTenure, ReleaseTenure, Remember
from nefia.state.limits import MAX_MEMORIES
from nefia.state.machine import Machine
from nefia.state.records import Refusal
from tests.state.state_driver import Driver


def held(machine: Machine) -> tuple[int, bool]:
    return machine.service_lease.term, machine.service_lease.held


def test_a_tenure_is_held_until_it_is_released() -> None:
    driver = Driver()
    assert held(driver.machine) == (0, False)
    driver.do(AcquireTenure(3))
    assert held(driver.machine) == (3, True)
    driver.do(ReleaseTenure(3))
    assert held(driver.machine) == (3, False)
    driver.do(AcquireTenure(5))
    assert held(driver.machine) == (5, True)


def test_nobody_releases_the_tenure_of_a_later_term() -> None:
    driver = Driver()
    driver.do(AcquireTenure(5))
    assert isinstance(driver.do(ReleaseTenure(4)), Refusal)
    assert held(driver.machine) == (5, True)


def test_a_commitment_counts_for_its_own_tenure() -> None:
    driver = Driver()
    driver.do(PledgeTenure(3, "f" * 64))
    assert driver.machine.service_lease.commitment_for(4) == "f" * 64
    assert Machine.from_records(driver.machine.snapshot_records()).service_lease.commitment_for(4)
    assert held(driver.machine) == (3, True)
    driver.do(AcquireTenure(5))
    assert driver.machine.service_lease.commitment_for(6) == ""


def test_a_commitment_ends_with_its_epoch() -> None:
    driver = Driver()
    driver.do(PledgeTenure(3, "f" * 64))
    assert driver.machine.service_lease.commitment_for(first_of_next_epoch(3)) == ""


def test_a_release_ends_with_its_epoch() -> None:
    driver = Driver()
    driver.do(PledgeTenure(3, "f" * 64))
    assert not driver.machine.service_lease.is_released_for(4)
    driver.do(ReleaseTenure(3))
    assert driver.machine.service_lease.is_released_for(4)
    assert not driver.machine.service_lease.is_released_for(first_of_next_epoch(3))


def test_a_stored_value_is_remembered_replaced_and_forgotten() -> None:
    driver = Driver()
    driver.do(Remember("wg0", "b", "1"))
    driver.do(Remember("wg0", "a", "2"))
    driver.do(Remember("wg1", "a", "3"))
    assert list(driver.machine.service_lease.remembered("wg0").items()) == [("a", "2"), ("b", "1")]
    driver.do(Remember("wg0", "a", "4"))
    assert driver.machine.service_lease.remembered("wg0")["a"] == "4"
    driver.do(Remember("wg0", "a", ""))
    driver.do(Remember("wg0", "never", ""))
    assert list(driver.machine.service_lease.remembered("wg0")) == ["b"]


def test_stored_values_are_bounded() -> None:
    driver = Driver()
    for number in range(MAX_MEMORIES):
        driver.do(Remember("wg0", str(number), "x"))
    refusal = driver.do(Remember("wg0", "one more", "x"))
    assert isinstance(refusal, Refusal)
    assert refusal.code == "overloaded"
    driver.do(Remember("wg0", "7", "y"))  # An existing value may still change.
    assert driver.machine.service_lease.remembered("wg0")["7"] == "y"
    driver.do(Remember(DRAINED, "n1", YES))
    assert driver.machine.service_lease.remembered(DRAINED) == {"n1": YES}


def test_both_are_in_snapshot_and_digest() -> None:
    driver = Driver()
    before = driver.machine.digest()
    driver.do(AcquireTenure(3))
    tenure = driver.machine.digest()
    driver.do(Remember("wg0", "a", "1"))
    assert len({before, tenure, driver.machine.digest()}) == 3
    again = Machine.from_records(driver.machine.snapshot_records())
    assert held(again) == (3, True)
    assert again.service_lease.remembered("wg0") == driver.machine.service_lease.remembered("wg0")
    assert again.digest() == driver.machine.digest()
