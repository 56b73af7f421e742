"""From feature level 13 on, spent keys are packed, and a queue may choose their lifetime."""

from random import Random

import pytest

from nefia.api.task_facts import Ending
from nefia.base.feature_levels import LEVEL_OF_0_11, LEVEL_OF_0_12
from nefia.state import commands as c
from nefia.state.queue import expiry
from nefia.state.queue.packed_keys import PackedKey, PackedKeys
from tests.state.dying import at_level, run
from tests.state.filling import MIB, limited, push, reloaded
from tests.state.periods import finish, period
from tests.state.state_driver import DAY_MS

MINUTE_MS = 60_000


def evict(driver):
    driver.wait(MINUTE_MS // 2)
    driver.do(c.AdvanceTime())
    expiry.evict(driver.machine._queue, 2**30, driver.now_ms)
    assert driver.machine.list_tasks() == ((), None)


def is_held(driver, key, queue="default"):
    return driver.do(push(b"{}", key=key, queue=queue)).changed == (False,)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(10))
def test_the_blocks_behave_like_a_dictionary(seed):
    random = Random(seed)
    packed = PackedKeys()
    model = {}
    digests = [random.randbytes(10) for _ in range(1500)]
    for now in range(4000):
        name = random.choice(("a", "a", "ab")), random.choice(digests)
        assert packed.find(*name) == model.get(name)
        if now % 2000 < 1200:
            model[name] = PackedKey(now + random.randint(1, 700), name[1], now, bytes(14))
            packed.add(name[0], model[name])
        if now % 50 == 0:
            assert packed.expire(now)
            model = {name: key for name, key in model.items() if key.expires_ms > now}
            assert packed.by_queue.total() == len(model)
            for block in packed.table.snapshot():
                block.check()
    assert packed.footprint_bytes == 0


def test_the_keys_of_20_tasks_a_second_fit_a_machine_with_1_gb():
    driver = at_level(LEVEL_OF_0_12, limited(224 * MIB))
    done = run(driver, b"null", key="0")
    spent = driver.machine._queue.spent
    for number in range(5000):
        spent.spend(done.__replace__(key=str(number)), DAY_MS, packs=True)
    assert spent.footprint_bytes / 5000 * 20 * 86_400 < 0.98 * 224 * MIB / 2


@pytest.mark.parametrize("level", [LEVEL_OF_0_11, LEVEL_OF_0_12])
def test_a_spent_key_is_held_for_its_day_also_through_an_upgrade(level):
    driver = at_level(level)
    run(driver, b"null", key="k")
    evict(driver)
    driver.machine = reloaded(at_level(LEVEL_OF_0_12, driver).machine)
    driver.wait(DAY_MS - MINUTE_MS)
    assert is_held(driver, "k")
    assert driver.refused(push(b"2", key="k")) == "conflict"
    driver.wait(MINUTE_MS)
    assert not is_held(driver, "k")
    assert driver.machine._queue.spent.footprint_bytes == 0


def test_removing_the_done_tasks_frees_only_that_queues_keys():
    driver = at_level(LEVEL_OF_0_12)
    for queue in ("a", "ab"):
        run(driver, b"null", key="k", queue=queue)
    evict(driver)
    assert driver.do(c.RemoveMatchingTasks("done", "a")).affected == 1
    assert [is_held(driver, "k", queue) for queue in ("a", "ab")] == [False, True]


@pytest.mark.parametrize("fate", ["stays", "is evicted", "outlasts its retention"])
def test_a_queue_chooses_a_lifetime_for_its_later_keys(fate):
    driver = at_level(LEVEL_OF_0_12)
    if fate == "outlasts its retention":
        driver.do(c.SetRetention(MINUTE_MS, MINUTE_MS))
    run(driver, b"null", key="earlier")
    driver.do(c.SetKeyLifetime("default", 5 * MINUTE_MS))
    driver.machine = reloaded(driver.machine)
    run(driver, b"null", key="later")
    driver.do(c.SetKeyLifetime("default", DAY_MS))
    if fate == "is evicted":
        evict(driver)
    driver.wait(4 * MINUTE_MS)
    assert is_held(driver, "later")
    kept = len(driver.machine.list_tasks()[0])
    assert kept == {"stays": 2, "is evicted": 0, "outlasts its retention": 1}[fate]
    driver.wait(MINUTE_MS)
    assert is_held(driver, "earlier")
    assert not is_held(driver, "later")


def test_the_key_of_a_failed_command_never_stands_for_a_success():
    driver = at_level(LEVEL_OF_0_12)
    driver.do(c.SetRetention(MINUTE_MS, MINUTE_MS))
    driver.do(c.SetKeyLifetime("default", 5 * MINUTE_MS))
    run(driver, b'{"exit_code":1,"output":"","omitted_bytes":0}', key="backup")
    driver.wait(4 * MINUTE_MS)
    [kept] = driver.machine.list_tasks()[0]
    assert kept.ending is Ending.FAILED


def test_a_run_and_an_event_keep_their_keys_for_a_day():
    driver = at_level(LEVEL_OF_0_12)
    driver.do(c.SetKeyLifetime("q", MINUTE_MS))
    event = c.PushBeaconEvent((c.NewTask(b"1", "q", key="e"),), "web-1")
    pushes = period("2027-01-11", ends_in_ms=0), event
    for each in pushes:
        driver.do(each)
        finish(driver)
    driver.wait(DAY_MS - 1)
    assert [driver.do(each).changed for each in pushes] == [(False,), (False,)]
    driver.do(c.BeginSchedule("backup", "30 4 * * * UTC", 1))
    assert driver.refused(c.SetKeyLifetime("backup", MINUTE_MS)) == "conflict"
