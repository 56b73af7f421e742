"""The queue's and the rules' limits, and records or hashes that must not mislead them."""

import pytest

from nefia.base.errors import InvalidArgument
from nefia.state import commands as c
from nefia.state.limits import MIN_STATE_LIMIT_BYTES
from nefia.state.queue import dead, expiry
from nefia.state.records import AccessPolicy, KvOutcome, PolicyBase, Request, Slot, TimeOutcome
from nefia.state.tunnels import access
from tests.state.dying import at_level, run
from tests.state.state_driver import DAY_MS


def test_kept_tasks_beyond_their_share_go_in_bounded_steps_that_are_due_at_once(monkeypatch):
    driver = at_level()
    for _ in range(30):
        run(driver, None, b"1" * 5000)
    driver.wait(3 * DAY_MS)
    driver.do(c.AdvanceTime())
    machine = driver.machine
    assert machine.next_expiry_ms() is None

    monkeypatch.setattr(expiry, "MAX_EXPIRIES_PER_APPLY", 1)
    driver.do(c.SetStateLimit(MIN_STATE_LIMIT_BYTES))
    assert machine.next_expiry_ms() == 0
    assert not expiry.expire(machine._queue, driver.now_ms)
    assert machine.dead_task_keeping.dropped == 1
    for _ in range(30):
        driver.do(c.AdvanceTime())
    assert machine.next_expiry_ms() is None
    assert 1 < machine.dead_task_keeping.dropped < 30


def test_work_with_the_same_hash_makes_no_dead_task_good(monkeypatch):
    monkeypatch.setattr(dead, "hash", lambda work: 7, raising=False)
    driver = at_level()
    first = run(driver, None, b"1")
    run(driver, None, b"2")
    run(driver, b"null", b"2")
    assert [*driver.machine.outstanding_tasks()] == [(first, 1)]


def test_an_exchange_weighs_as_much_as_the_tasks_that_it_may_touch():
    reports = (c.ReturnTask("1", 1), c.ReturnTask("2", 2))
    claim = c.ClaimInSlot("w", "", "", 30_000, 8, delivery="d", slot="s", counter=1)
    assert c.Exchange("", reports, claim).weight == 2 + 8
    assert c.Exchange("", reports, None).weight == 2 + 1


def test_a_slot_holds_only_the_answer_of_a_write_or_a_claim():
    def slot(outcome):
        return Slot("s", 1, Request("id", bytes(16), 0, outcome))

    slot(KvOutcome(1)).check()
    with pytest.raises(InvalidArgument, match="no answer of the store or a claim"):
        slot(TimeOutcome()).check()


def test_only_so_many_tunnels_remember_their_policy_file(monkeypatch):
    def apply(service, file_id):
        empty = AccessPolicy()
        command = c.SetAccess(service, empty, empty.digest, source="file", file_id=file_id)
        assert driver.do(command) == TimeOutcome()

    monkeypatch.setattr(access, "MAX_RESTRICTED_TUNNELS", 1)
    driver = at_level()
    apply("vpn", "first")
    apply("other", "second")
    apply("vpn", "third")
    bases = driver.machine.tunnels.access.bases.records
    assert {service: each.file_id for service, each in bases.items()} == {"vpn": "third"}


def test_the_policy_before_a_closing_is_checked_like_any_other():
    PolicyBase("vpn", AccessPolicy()).check()
    with pytest.raises(InvalidArgument):
        PolicyBase("vpn", AccessPolicy(), before_closing=AccessPolicy("no such default")).check()
