"""The guard's decisions, in a simulated world, and without each of its rules."""

import math

import pytest

from nefia.base.commitment import commitment_of
from nefia.guard.effects import Census, Kill, KillAll, LogEvent, Spawn, TakeCensus, Terminate
from nefia.guard.ipc import MAX_LEASE_SECONDS, Answered, Ending, LeaseHeld, Pledged
from nefia.guard.lifecycle import MAX_SERVICES
from nefia.guard.plan import Plan, Run
from nefia.guard.state_machine import LEASE_ENDED, TenureMachine
from nefia.services.interface import Tenure
from tests.guard.guard_mutants import MUTANTS, Mutant, mutated
from tests.guard.guard_world import Violation, simulate
from tests.guard.orders import APP, SECRET, order, said

pytestmark = pytest.mark.slow

SEEDS = 150
MUTANT_SEEDS = 400
STEPS = 200


def test_nothing_is_violated() -> None:
    worlds = [simulate(seed, STEPS) for seed in range(SEEDS)]
    assert sum(len(world.daemon.done_begins) for world in worlds) > SEEDS
    assert sum(world.proven for world in worlds) > SEEDS
    assert sum(world.saved for world in worlds) > SEEDS / 20
    assert sum(world.resumed for world in worlds) > SEEDS / 10


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.rule)
def test_without_a_rule_something_is_violated(
    mutant: Mutant, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = mutated(mutant, monkeypatch)
    assert any(violates(seed, machine) for seed in range(MUTANT_SEEDS))


def violates(seed: int, machine: type[TenureMachine]) -> bool:
    try:
        simulate(seed, STEPS, machine)
    except Violation:
        return True
    return False


@pytest.fixture
def machine() -> TenureMachine:
    """A state machine in a tenure from 0 to 1, with a stop budget of 0.5 s."""
    machine = TenureMachine(0.0, lambda: SECRET)
    assert machine.connect(0.0) == ""
    machine.begin(0.0, 1, term=1, lease_end=1.0, stop_budget=0.5)
    assert said(machine) == [Pledged(commitment_of(SECRET)), Answered(1, "")]
    return machine


def started(machine: TenureMachine, plan: Plan = APP) -> int:
    """Start the service, and return the number of its main process or first step."""
    machine.start(0.0, 2, order(plan=plan))
    [spawn] = [effect for effect in machine.take() if isinstance(effect, Spawn)]
    return spawn.number


def test_each_renewal_is_acknowledged_and_the_lease_never_shrinks(machine: TenureMachine) -> None:
    machine.renew(0.1, 1.5)
    machine.renew(0.2, 1.2)
    assert said(machine) == [LeaseHeld(1.5), LeaseHeld(1.5)]
    assert machine.lease_end == machine.deadline == 1.5


def test_a_renewal_at_the_end_comes_too_late(machine: TenureMachine) -> None:
    machine.renew(1.0, 2.0)
    assert LeaseHeld(2.0) not in said(machine)
    assert machine.lease_end == -math.inf


@pytest.mark.parametrize("is_daemon_first", [False, True])
def test_a_stop_that_takes_too_long_is_logged_alike_whoever_ends_it(machine, is_daemon_first):
    machine.executed(0.0, started(machine))
    machine.stop(0.0, 3, "app", "planned")
    machine.take()
    now = 0.0
    while now < order().stop_timeout - 0.5:
        now += 0.5
        machine.renew(now, now + 1.0)

    if is_daemon_first:
        machine.fence(now, "app")
    machine.tick(now + 0.5)

    logged = [each.event for each in machine.take() if isinstance(each, LogEvent)]
    assert logged == ["stop_took_too_long"]


@pytest.mark.parametrize("failed", [False, True])
def test_after_a_stop_step_that_has_succeeded_the_processes_get_little_time(machine, failed):
    plan = Plan(main=("up",), stop=(Run(("stop",), may_fail=True, exit_seconds=0.5),))
    machine.executed(0.0, started(machine, plan))
    machine.stop(0.0, 3, "app", "planned")
    [step] = [each for each in machine.take() if isinstance(each, Spawn)]

    machine.done(0.1, step.number, failed=failed, detail="")
    machine.tick(0.7)

    effects = machine.take()
    assert any(isinstance(each, Kill) for each in effects) != failed
    assert "stop_took_too_long" not in [it.event for it in effects if isinstance(it, LogEvent)]


def test_a_stop_that_is_fenced_early_has_not_taken_too_long(machine):
    machine.executed(0.0, started(machine))
    machine.stop(0.0, 3, "app", "planned")
    machine.take()

    machine.fence(0.1, "app")

    logged = [each.event for each in machine.take() if isinstance(each, LogEvent)]
    assert logged == ["service_ended"]


INPUTS = {
    "connect": lambda machine, now: machine.connect(now),
    "disconnect": lambda machine, now: machine.disconnect(now),
    "daemon_ended": lambda machine, now: machine.daemon_ended(now),
    "begin": lambda machine, now: machine.begin(now, 2, term=2, lease_end=2.0, stop_budget=0.5),
    "renew": lambda machine, now: machine.renew(now, 2.0),
    "end": lambda machine, now: machine.end(now, 2, "planned"),
    "start": lambda machine, now: machine.start(now, 2, order()),
    "finish": lambda machine, now: machine.finish(now, 2, "app"),
    "stop": lambda machine, now: machine.stop(now, 2, "app", "planned"),
    "fence": lambda machine, now: machine.fence(now, "app"),
    "clean": lambda machine, now: machine.clean(now, 2, {}),
    "shut_down": lambda machine, now: machine.shut_down(now, "planned"),
    "executed": lambda machine, now: machine.executed(now, 99),
    "done": lambda machine, now: machine.done(now, 99, failed=False, detail=""),
    "reaped": lambda machine, now: machine.reaped(now),
    "seen": lambda machine, now: machine.seen(now, Census()),
    "tick": lambda machine, now: machine.tick(now),
}


@pytest.mark.parametrize("name", INPUTS)
def test_every_input_first_notices_that_the_lease_has_ended(machine: TenureMachine, name) -> None:
    INPUTS[name](machine, 1.1)
    assert said(machine)[0] == Ending(LEASE_ENDED, False, ())


def test_an_unbounded_lease_is_not_believed(machine: TenureMachine) -> None:
    machine.renew(0.1, 0.2 + MAX_LEASE_SECONDS)
    assert said(machine) == []
    assert machine.lease_end == 1.0


def test_the_end_of_the_lease_stops_services_at_once_and_fences_at_half_of_the_budget(
    machine: TenureMachine,
) -> None:
    started(machine)
    machine.tick(1.0)
    effects = machine.take()
    assert any(isinstance(effect, Terminate) for effect in effects)
    assert not any(isinstance(effect, KillAll) for effect in effects)
    machine.tick(1.2499)
    assert not any(isinstance(effect, KillAll) for effect in machine.take())
    assert machine.deadline == 1.25
    machine.tick(1.25)
    assert any(isinstance(effect, KillAll) for effect in machine.take())


def test_a_guard_that_wakes_late_skips_the_graceful_stop(machine: TenureMachine) -> None:
    started(machine)
    machine.tick(3.0)
    assert any(isinstance(effect, KillAll) for effect in machine.take())


@pytest.mark.parametrize("now", [0.1, 1.1], ids=["within the lease", "during the graceful stop"])
def test_a_forced_end_fences_at_once(machine: TenureMachine, now: float) -> None:
    started(machine)
    machine.end(now, 3, "a later term", force=True)
    assert any(isinstance(effect, KillAll) for effect in machine.take())
    machine.renew(now, 2.0)
    assert said(machine) == []


def test_a_forced_end_does_not_interrupt_the_clean_up(machine: TenureMachine) -> None:
    machine.start(0.0, 2, order("hook", Plan(after=(Run(("after",)),))))
    machine.end(0.1, 3, "the lease has ended")
    machine.seen(0.2, Census())
    machine.seen(0.2, Census())
    assert any(isinstance(effect, Spawn) for effect in machine.take())
    machine.end(0.3, 4, "a later term", force=True)
    assert machine.take() == []


def test_clean_up_waits_until_all_are_gone(machine: TenureMachine) -> None:
    hook = Plan(after=(Run(("after",)),))
    machine.start(0.0, 2, order("hook", hook))
    started(machine)
    machine.end(0.1, 4, "planned")
    both = machine.take()
    assert not any(isinstance(effect, Spawn) for effect in both)
    app_runs = Census(running=frozenset({2}))
    machine.seen(0.2, app_runs)
    assert not any(isinstance(effect, Spawn) for effect in machine.take())
    machine.seen(0.3, Census())
    machine.seen(0.3, Census())
    [after] = [effect for effect in machine.take() if isinstance(effect, Spawn)]
    assert after.argv == ("after",)
    assert after.environment == {"NEFIA_ROLE": "follower", "NEFIA_REASON": "planned"}


def test_commands_that_remove_leftovers_get_their_role() -> None:
    machine = TenureMachine(0.0, lambda: SECRET)
    machine.clean(0.0, 1, {"vpn": Plan(leftovers=(Run(("remove",)),))})
    [removal] = [effect for effect in machine.take() if isinstance(effect, Spawn)]
    of_a_tenure = Tenure("node-1", "cluster", 1, "it was elected").environment("leader")
    assert removal.environment.keys() | {"NEFIA_NODE_ID"} == of_a_tenure.keys()
    assert removal.environment["NEFIA_ROLE"] == "follower"
    assert removal.environment["NEFIA_TERM"] == "0"


def test_the_number_of_services_is_bounded(machine: TenureMachine) -> None:
    for number in range(MAX_SERVICES + 1):
        machine.start(0.0, number + 10, order(f"app{number}"))
    answers = [each for each in said(machine) if isinstance(each, Answered)]
    assert [(each.seq, each.error) for each in answers] == [
        (10 + MAX_SERVICES, f"more than {MAX_SERVICES} services")
    ]


def test_without_a_daemon_nothing_begins(machine: TenureMachine) -> None:
    machine.disconnect(0.1)
    machine.tick(0.1)
    machine.seen(0.1, Census())
    machine.seen(0.1, Census())
    assert machine.is_idle
    machine.begin(0.2, 9, term=2, lease_end=1.0, stop_budget=0.5)
    assert machine.is_idle


def test_without_a_tenure_nothing_starts() -> None:
    machine = TenureMachine(0.0, lambda: SECRET)
    machine.connect(0.0)
    machine.start(0.0, 1, order())
    assert said(machine) == [Answered(1, "there is no lease")]


def test_it_rests_when_there_is_nothing_to_do(machine: TenureMachine) -> None:
    main = started(machine)
    machine.executed(0.1, main)
    machine.tick(0.1)
    assert not any(isinstance(effect, TakeCensus) for effect in machine.take())
    assert machine.deadline == 1.0
