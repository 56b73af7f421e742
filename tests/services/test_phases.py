"""What must hold of the table of phases, however it is changed."""

import pytest

from nefia.services import phases
from nefia.services.interface import ServiceState
from nefia.services.phases import STATES, TRANSITIONS, Event, Phase, after

ABSENT = (ServiceState.STOPPED, ServiceState.WAITING)


def test_every_phase_has_a_state_and_can_be_reached():
    assert STATES.keys() == TRANSITIONS.keys() == set(Phase)
    reached = {Phase.IDLE}
    for _ in Phase:
        reached |= {to for phase in reached for to in TRANSITIONS[phase].values()}
    assert reached == set(Phase)


def test_only_the_end_of_its_stop_makes_a_service_absent():
    for phase, row in TRANSITIONS.items():
        for event, to in row.items():
            if STATES[phase] not in ABSENT and STATES[to] in ABSENT:
                # A start is blocked before anything has been run.
                assert event in (Event.GONE, Event.BLOCK), (phase, event)


def test_only_a_start_that_has_succeeded_makes_a_service_run():
    for phase, row in TRANSITIONS.items():
        for event, to in row.items():
            if STATES[phase] is not ServiceState.RUNNING and STATES[to] is ServiceState.RUNNING:
                assert (phase, event) == (Phase.STARTING, Event.READY)


@pytest.mark.parametrize("phase", [each for each in Phase if each is not Phase.KEPT])
def test_a_service_whose_turn_has_come_leaves_whatever_it_is_asked(phase):
    left = after(phase, Event.LEAVE)
    assert left in (Phase.LEAVING, Phase.IDLE)
    assert after(left, Event.STOP) is after(left, Event.FINISH_JOBS) is left


def test_no_step_of_a_workers_planned_stop_is_downtime():
    finishing = after(Phase.RUNNING, Event.FINISH_JOBS)
    assert finishing in phases.AWAITING_JOBS
    assert after(finishing, Event.GONE) in phases.AWAITING_JOBS


def test_an_event_that_cannot_happen_is_a_bug():
    with pytest.raises(AssertionError, match="QUEUED cannot take READY"):
        after(Phase.QUEUED, Event.READY)
