"""The slots of the store's writers: each keeps one answer, and refuses a lower counter."""

from random import Random

import pytest

from nefia.base.errors import DataDamaged
from nefia.state import footprint
from nefia.state.commands import AdvanceTime, DeleteValueInSlot, PutValue, PutValueInSlot
from nefia.state.limits import MAX_EXPIRIES_PER_APPLY, REQUEST_MEMORY_MS
from nefia.state.machine import Machine
from nefia.state.records import KvOutcome
from nefia.state.restore import steps
from tests.state.filling import fill, limited, push, reloaded, used
from tests.state.state_driver import Driver

pytestmark = pytest.mark.slow

KEY = "importer/cursor"


def write(driver, counter, slot="s"):
    """Store the counter as the cursor, under an id of its own."""
    return driver.do(
        PutValueInSlot(KEY, str(counter), slot=slot, counter=counter), f"{slot}{counter}"
    )


def cursor(driver):
    return driver.machine.kv.find(KEY).value


def test_a_slot_takes_the_same_room_after_any_number_of_writes():
    driver = limited()
    write(driver, 1000)
    before = used(driver)
    for counter in range(1001, 2000):
        assert isinstance(write(driver, counter), KvOutcome)
    assert used(driver) == before


def test_the_last_write_gets_its_first_answer_with_or_without_its_slot():
    driver = Driver()
    first = write(driver, 1)
    write(driver, 7, slot="other")
    driver.machine = reloaded(driver.machine)
    driver.wait(REQUEST_MEMORY_MS - 1)
    assert write(driver, 1) == first
    assert driver.do(PutValue(KEY, "1"), "s1") == first
    assert cursor(driver) == "7"


def test_a_write_that_was_repeated_without_its_slot_does_not_happen_when_it_arrives():
    driver = Driver()
    repeated = driver.do(PutValue(KEY, "1"), "s1")
    assert write(driver, 1) == repeated


def test_a_delayed_copy_of_an_earlier_write_is_refused():
    driver = Driver()
    write(driver, 1)
    write(driver, 2)
    driver.machine = reloaded(driver.machine)
    assert driver.refused(PutValueInSlot(KEY, "1", slot="s", counter=1), "s1") == "conflict"
    assert driver.refused(DeleteValueInSlot(KEY, slot="s", counter=2), "of a fork") == "conflict"
    assert cursor(driver) == "2"


def test_an_id_that_its_caller_has_chosen_outlives_the_writes_of_a_slot():
    driver = Driver()
    chosen = driver.do(PutValue(KEY, "chosen"), "mine")
    write(driver, 1)
    write(driver, 2)
    assert driver.do(PutValue(KEY, "chosen"), "mine") == chosen
    assert cursor(driver) == "2"


def test_a_slot_expires_an_hour_after_its_last_write():
    driver = limited()
    write(driver, 1)
    driver.wait(1000)
    write(driver, 2)
    assert driver.machine.next_expiry_ms() == driver.now_ms + REQUEST_MEMORY_MS
    driver.wait(REQUEST_MEMORY_MS)
    driver.do(AdvanceTime())
    assert driver.machine.budget.usage().request_ids_bytes == 0
    assert driver.machine.next_expiry_ms() is None


def test_in_a_full_state_a_slot_goes_on_and_no_new_one_begins():
    driver = limited()
    write(driver, 1)
    fill(driver, lambda _: push())
    fill(driver, lambda _: PutValue(KEY, "1"), ids=True)
    assert isinstance(write(driver, 2), KvOutcome)
    assert write(driver, 3, slot="new").code == "overloaded"


def test_a_new_slot_counts_against_the_limit():
    driver = limited()
    write(driver, 1)
    before = used(driver)
    write(driver, 1, slot="t")
    assert used(driver) - before == footprint.SLOT_BYTES + footprint.REQUEST_BYTES


def test_a_restore_drops_the_slots():
    driver = Driver()
    write(driver, 1)
    for step in list(steps("r", driver.machine.snapshot_records(), term=1)):
        driver.do(step)
    assert not driver.machine.remembers("s1")


def test_a_snapshot_with_slots_out_of_order_is_corrupt():
    driver = Driver()
    write(driver, 1)
    driver.wait(1)
    write(driver, 1, slot="t")
    *others, earlier, later = driver.machine.snapshot_records()
    with pytest.raises(DataDamaged, match="comes too late"):
        Machine.from_records([*others, later, earlier])


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_loads_snapshots_keeps_the_state_of_one_that_does_not(seed):
    random = Random(seed)
    steady = limited()
    restarting = limited()
    for _ in range(200):
        slot = random.choice("abcd")
        command = PutValueInSlot(
            KEY, "1", random.choice([None, 1]), None, slot, random.randint(1, 9)
        )
        request_id = random.choice("vwxyz") + random.choice("123")
        pause_ms = random.choice([0, 0, 1, REQUEST_MEMORY_MS // 3])
        steady.wait(pause_ms)
        restarting.wait(pause_ms)
        assert steady.do(command, request_id) == restarting.do(command, request_id)
        restarting.machine = reloaded(restarting.machine)
        assert steady.machine.digest() == restarting.machine.digest()
        assert used(steady) == used(restarting)


def overdue_slots(count):
    """Return a state with this many slots, all of which have just expired."""
    driver = limited(2**30)
    for number in range(count):
        write(driver, 5, slot=f"slot-{number}-")
    driver.wait(REQUEST_MEMORY_MS)
    return driver


def test_more_slots_than_one_change_can_expire_all_go_at_that_time():
    driver = overdue_slots(MAX_EXPIRIES_PER_APPLY + 1)
    driver.do(PutValue(KEY, "1"))
    assert driver.machine.budget.usage().request_ids_bytes > 0
    driver.do(PutValue(KEY, "1"))
    assert driver.machine.budget.usage().request_ids_bytes == 0


def test_an_expired_slot_that_is_still_stored_refuses_nothing():
    driver = overdue_slots(MAX_EXPIRIES_PER_APPLY + 1)
    assert isinstance(write(driver, 1, slot=f"slot-{MAX_EXPIRIES_PER_APPLY}-"), KvOutcome)


def test_the_id_of_an_expired_slot_may_be_used_in_another():
    driver = overdue_slots(MAX_EXPIRIES_PER_APPLY + 1)
    driver.do(PutValueInSlot(KEY, "1", slot="new", counter=1), f"slot-{MAX_EXPIRIES_PER_APPLY}-5")
    assert driver.machine.digest() == reloaded(driver.machine).digest()
    driver.wait(REQUEST_MEMORY_MS)
    driver.do(AdvanceTime())
    assert driver.machine.budget.usage().request_ids_bytes == 0


def test_a_busy_slot_does_not_keep_an_idle_one_from_expiring():
    driver = limited()
    write(driver, 1, slot="busy")
    write(driver, 1, slot="idle")
    driver.wait(REQUEST_MEMORY_MS - 1)
    write(driver, 2, slot="busy")
    driver.wait(1)
    driver.do(AdvanceTime())
    assert [it.name for kind, it in driver.machine.snapshot_records() if kind == "slot"] == ["busy"]
