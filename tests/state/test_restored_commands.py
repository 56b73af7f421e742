"""A host's command runs at most once through a restore, and is collected at once after a crash."""

import pytest

from nefia.api.task_facts import Ending
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.cli.snapshot.commands_of_hosts import about_commands
from nefia.raft.configuration import RECOVERED, Configuration, Member, Note
from nefia.state import commands as c
from nefia.state.queue.detached import RESTORED
from nefia.state.records import DEAD, LEASED
from nefia.state.restore import steps
from nefia.storage.snapshot.backup import summarize
from nefia.storage.snapshot.format import Encoder, Sealer, encode_metadata
from tests.state.dying import at_level
from tests.state.filling import reloaded
from tests.storage.sample_snapshots import described


@pytest.fixture
def driver():
    return at_level(LEVEL_OF_0_12)


def claim(driver, kind=c.ClaimInOrder, detaches=True):
    options = {"delivery": "d", "slot": "s", "counter": 1, "detaches": detaches}
    exchange = c.Exchange("q", (), kind("w", "q", "", 30_000, 1, **options))
    return next(iter(driver.do(exchange).tasks), None)


def begin(driver, host, term=0):
    driver.push(queue="q", host=host)
    task = claim(driver)
    driver.do(c.DetachTask(task.id, task.token, "run", 0, term))
    return task


def restore(driver):
    for step in steps("r", list(driver.machine.snapshot_records()), 1):
        driver.do(step)


def recover(driver):
    members = [Member("n1", "n1:9700", voter=True, features=LEVEL_OF_0_12)]
    recovered = Configuration(members, Note(RECOVERED, "n1", "", 0, 0))
    driver.machine.configure(driver.machine.applied_index + 1, 1, recovered)


@pytest.mark.parametrize("kind", [c.ClaimInOrder, c.ClaimInSlot])
@pytest.mark.parametrize("go_back", [restore, recover])
def test_only_a_command_with_a_handle_is_claimed_again(driver, go_back, kind):
    begun = begin(driver, "web-1")
    waiting = driver.push(queue="q", host="web-2")
    go_back(driver)
    driver.machine = reloaded(driver.machine)
    later = driver.push(queue="q", host="web-2")
    driver.wait(60_000)
    assert claim(driver, kind).id == begun.id
    assert claim(driver, kind).id == later.id
    dead = driver.machine.get_task(waiting.id)
    assert (dead.state, dead.error, dead.ending) == (DEAD, RESTORED, Ending.UNKNOWN)
    driver.do(c.RetryTask(waiting.id))
    assert claim(driver, c.ClaimInSlot).id == waiting.id


def test_the_task_of_another_worker_still_runs_at_least_once(driver):
    task = driver.push(queue="q", host="web-1")
    restore(driver)
    assert claim(driver, detaches=False).id == task.id


def test_a_restore_orders_no_unordered_queue(driver):
    task = driver.push(queue="q", host="web-1")
    claim(driver, c.ClaimInSlot)
    restore(driver)
    assert not driver.machine.host_orders.is_ordered(task)


def test_a_new_tenure_ends_the_leases_of_the_last_ones_services(driver):
    of_service = begin(driver, "web-1", term=4)
    of_terminal = begin(driver, "web-2")
    driver.do(c.AcquireTenure(4))
    assert claim(driver) is None
    driver.do(c.AcquireTenure(5))
    driver.machine = reloaded(driver.machine)
    again = claim(driver)
    assert (again.id, again.attempt) == (of_service.id, 1)
    assert driver.machine.get_task(of_terminal.id).state is LEASED


def test_the_preview_counts_the_commands_that_will_be_dead(driver):
    begin(driver, "web-1")
    driver.push(queue="q", host="web-2")
    driver.push(queue="q")
    encoder, sealer = Encoder(driver.machine.snapshot_records()), Sealer()
    data = b"".join(map(sealer.seal, iter(encoder.next_chunk, b"")))
    summary = summarize(encode_metadata(sealer.info(described(90), encoder.kinds)) + data)
    assert ": 1." in about_commands(summary)[0]
