"""What the guard's state machine tells the daemon and the log, and when it arms the kill timer."""

import math

import pytest

from nefia.base.commitment import commitment_of
from nefia.guard.effects import (
    Census,
    KillAll,
    LogEvent,
    RenewLease,
    SendToDaemon,
    SetKillTimer,
    Spawn,
)
from nefia.guard.ipc import MAX_LEASE_SECONDS, Answered, Ending, Fenced, LeaseHeld, Over, Pledged
from nefia.guard.plan import Plan, Run
from nefia.guard.state_machine import TenureMachine
from nefia.guard.stop_budget import extension_of
from tests.guard.orders import SECRET, order, said

HOOK = Plan(after=(Run(("after",)),))
LEFTOVERS = Plan(leftovers=(Run(("remove",)),))
ADDRESS = Plan(has_kernel_lease=lambda: True, after=HOOK.after)
"""A service that the kernel silences, and that is therefore kept after a lapse."""
BEGUN = [Pledged(commitment_of(SECRET)), Answered(9, "")]
EXPIRED = "the lease has ended"


def connected():
    machine = TenureMachine(0.0, lambda: SECRET)
    machine.connect(0.0)
    return machine


def leading(stop_budget=1.0, **plans):
    """Return a machine in term 3, with a lease until 1.0, that runs these services."""
    machine = connected()
    machine.begin(0.0, 1, term=3, lease_end=1.0, stop_budget=stop_budget)
    for name, plan in plans.items():
        machine.start(0.0, 2, order(name, plan))
    machine.take()
    return machine


def nothing_is_left(machine, now):
    """Report empty censuses: after the stop, after the fence and after the clean-up."""
    for _ in range(3):
        machine.seen(now, Census())


def lapsed():
    """Return a machine at 1.0 whose tenure is over, and that keeps an address until 1.8."""
    machine = leading(address=ADDRESS)
    nothing_is_left(machine, 1.0)
    machine.take()
    return machine


def ended():
    machine = leading()
    machine.end(0.0, 2, "planned")
    nothing_is_left(machine, 0.0)
    return machine


def only(kind, effects):
    return [each for each in effects if isinstance(each, kind)]


def told(machine):
    """Return the messages and the log lines since the last call, in their order."""
    return [
        each.message if isinstance(each, SendToDaemon) else (each.event, each.details)
        for each in only(SendToDaemon | LogEvent, machine.take())
        if not (isinstance(each, LogEvent) and "service" in each.details)
    ]


def begin(machine, now, term=3, lease_seconds=1.0):
    machine.take()
    machine.begin(now, 9, term=term, lease_end=now + lease_seconds, stop_budget=1.0)
    return said(machine)


def test_a_tenure_is_reported_from_its_beginning_until_nothing_is_left():
    machine = connected()
    machine.begin(0.0, 9, term=0, lease_end=1.0, stop_budget=1.0)
    assert told(machine) == [("tenure_begins", {"term": 0}), *BEGUN]
    machine.end(0.5, 10, "planned")
    assert told(machine) == [
        ("tenure_ends", {"term": 0, "reason": "planned"}),
        Ending("planned", False, ()),
    ]
    nothing_is_left(machine, 0.5)
    assert told(machine) == [Fenced(), ("tenure_over", {"term": 0}), Over(10)]


def test_the_services_that_had_to_be_fenced_are_logged():
    machine = leading(app=HOOK)
    machine.end(0.5, 10, "a later term", force=True)
    assert told(machine)[2:] == [Fenced(), ("fenced", {"term": 3, "services": ["app"]})]


def test_a_request_to_end_or_to_clean_nothing_is_answered_at_once():
    machine = connected()
    machine.end(0.0, 4, "planned")
    machine.clean(0.0, 5, {})
    assert said(machine) == [Over(4), Over(5)]


def test_a_new_daemon_gets_no_answer_to_a_request_of_the_last_one():
    machine = leading()
    machine.disconnect(0.1)
    assert told(machine) == [("tenure_ends", {"term": 3, "reason": "the daemon has gone"})]
    assert machine.connect(0.1) == ""
    nothing_is_left(machine, 0.1)
    assert said(machine) == [Fenced(), Over(0)]
    assert begin(machine, 0.1, term=0) == BEGUN, "its cluster may be another one"


def test_a_guard_has_one_daemon_and_takes_none_once_it_is_ending():
    machine = leading()
    assert machine.connect(0.0) == "another daemon has this guard"
    machine.shut_down(0.0, "SIGTERM")
    assert said(machine) == [Ending("SIGTERM", True, ())]
    assert machine.connect(0.0) == "the guard is ending"
    assert begin(machine, 0.0, term=4) == [Answered(9, "the guard is ending")]


@pytest.mark.parametrize(
    ("prepare", "term", "refusal"),
    [
        (leading, 4, "term 3 is not over yet"),
        (ended, 2, "term 3 has begun since"),
        (ended, 3, "term 3 has begun since"),
    ],
)
def test_a_term_begins_only_after_the_last_one(prepare, term, refusal):
    assert begin(prepare(), 0.0, term) == [Answered(9, refusal)]


@pytest.mark.parametrize(
    ("seconds", "answer"),
    [
        (0.0, [Answered(9, "its lease ends 0.000 s from now")]),
        (0.001, BEGUN),
        (MAX_LEASE_SECONDS, BEGUN),
        (MAX_LEASE_SECONDS + 1, [Answered(9, "its lease ends 121.000 s from now")]),
    ],
)
def test_a_tenure_needs_a_lease_that_is_neither_over_nor_unbounded(seconds, answer):
    assert begin(connected(), 8.0, lease_seconds=seconds) == answer


def test_a_renewal_may_be_as_long_as_a_first_lease():
    machine = leading()
    machine.renew(0.5, 0.5 + MAX_LEASE_SECONDS)
    assert said(machine) == [LeaseHeld(0.5 + MAX_LEASE_SECONDS)]


def test_no_term_begins_while_leftovers_are_removed():
    machine = connected()
    machine.clean(0.0, 1, {"vpn": LEFTOVERS, "app": LEFTOVERS})
    assert (machine.plans, machine.running) == ([LEFTOVERS, LEFTOVERS], {})
    assert begin(machine, 0.0) == [Answered(9, "the leftovers of vpn, app are being removed")]


def test_the_kill_timer_allows_time_to_fence_only_once_the_end_was_noticed():
    machine = leading(app=HOOK)
    machine.renew(0.5, 2.0)
    machine.tick(2.0)
    machine.tick(2.5)
    assert [each.when for each in only(SetKillTimer, machine.take())] == [2.5, 2.75, math.inf]


@pytest.mark.parametrize("make", [lambda: leading(address=HOOK), lapsed], ids=["running", "kept"])
def test_the_clean_up_of_a_stopped_service_learns_the_reason(make):
    machine = make()
    now = 1.0 if make is lapsed else 0.0
    machine.stop(now, 5, "address", "it was removed")
    nothing_is_left(machine, now)
    [after] = only(Spawn, machine.take())
    assert after.environment["NEFIA_REASON"] == "it was removed"


@pytest.mark.parametrize(("budget", "seconds"), [(0.1, 0.0), (0.2, 0.0), (0.3, 0.1), (1.0, 0.8)])
def test_a_service_is_kept_for_the_stop_budget_less_the_time_to_stop_it(budget, seconds):
    assert extension_of(budget) == seconds


def test_a_lapse_keeps_only_the_services_with_a_lease_in_the_kernel():
    machine = leading(address=ADDRESS, app=Plan())
    machine.end(0.5, 7, "no majority", is_lapse=True)
    assert told(machine) == [
        ("services_kept", {"term": 3, "services": ["address"]}),
        ("tenure_ends", {"term": 3, "reason": "no majority"}),
        Ending("no majority", False, ("address",)),
    ]
    nothing_is_left(machine, 0.5)
    assert said(machine)[-1] == Over(7, ("address",))
    assert machine.running == {"address": ADDRESS}


def test_with_the_shortest_stop_budget_nothing_is_kept():
    machine = leading(stop_budget=0.2, address=ADDRESS)
    machine.tick(1.0)
    assert said(machine) == [Ending(EXPIRED, False, ())]


def test_a_renewal_prolongs_kept_services_and_starts_nothing():
    machine = lapsed()
    machine.renew(1.5, 2.0)
    effects = machine.take()
    [renewal], [timer] = only(RenewLease, effects), only(SetKillTimer, effects)
    assert (renewal.lease_end, renewal.extension, timer.when) == pytest.approx((2.0, 0.8, 2.9))
    machine.start(1.5, 8, order("app"))
    assert said(machine) == [Answered(8, "there is no lease")]


def test_kept_services_end_with_their_extension_and_are_fenced_within_the_budget():
    machine = lapsed()
    machine.tick(1.799)
    assert told(machine) == []
    machine.tick(1.8)
    assert told(machine) == [
        ("kept_services_end", {"term": 3, "reason": EXPIRED}),
        Ending(EXPIRED, False, ()),
    ]
    assert begin(machine, 1.8) == [Answered(9, "the kept services of term 3 are not gone yet")]
    machine.tick(1.899)
    assert only(KillAll, machine.take()) == []
    machine.tick(1.901)
    assert only(KillAll, machine.take()) == [KillAll()]


def test_only_the_same_term_takes_kept_services_back():
    machine = lapsed()
    refusal = "the kept services of term 3 are not gone yet"
    assert begin(machine, 1.1, term=4) == [Answered(9, refusal)]
    assert begin(machine, 1.1, term=3) == BEGUN
    machine.tick(2.0)
    assert (said(machine), machine.running) == ([], {"address": ADDRESS})


def test_keeping_ends_when_the_last_kept_service_is_gone():
    machine = leading(address=Plan(has_kernel_lease=lambda: True))
    nothing_is_left(machine, 1.0)
    machine.fence(1.1, "address")
    nothing_is_left(machine, 1.1)
    assert ("kept_services_end", {"term": 3, "reason": "no kept service is left"}) in told(machine)
    nothing_is_left(machine, 1.1)
    assert machine.is_idle


def test_an_empty_census_does_not_end_a_tenure_whose_service_is_still_stopping():
    machine = leading(hook=Plan(stop=(Run(("stop",)),)))
    machine.end(0.0, 3, "planned")
    nothing_is_left(machine, 0.0)
    assert said(machine) == [Ending("planned", False, ())]
    assert begin(machine, 0.0, term=4) == [Answered(9, "term 3 is not over yet")]


def test_a_clean_up_is_not_killed_while_it_runs():
    machine = leading(hook=HOOK)
    machine.end(0.0, 3, "planned")
    nothing_is_left(machine, 0.0)
    assert only(Spawn, machine.take())
    machine.seen(0.0, Census())
    assert only(KillAll, machine.take()) == []
