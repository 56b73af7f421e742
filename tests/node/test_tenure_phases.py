"""The phases of a tenure, and its planned stop (docs/design/tenures.md)."""

import pytest
import trio

from nefia.services.tenure_state import Phase, PlannedStop, TenureState


def after(steps):
    """Return the state after these steps. A lapse is that of term 7."""
    state = TenureState()
    for step in steps.split():
        state.lapse(7) if step == "lapse" else getattr(state, step)()
    return state


async def returns(wait):
    with trio.move_on_after(1) as scope:
        await wait()
    return not scope.cancelled_caught


@pytest.mark.parametrize(
    ("steps", "phase", "lapsed_term"),
    [
        ("", Phase.IDLE, 0),
        ("begin", Phase.ACQUIRING, 0),
        ("begin end", Phase.ENDING, 0),
        ("begin acquired give_up", Phase.RUNNING, 0),
        ("begin acquired end stopped", Phase.IDLE, 0),
        ("begin acquired lapse", Phase.LAPSING, 7),
        ("begin lapse give_up", Phase.ENDING, 0),
        ("begin lapse stopped", Phase.LAPSED, 7),
        ("begin lapse stopped give_up", Phase.IDLE, 0),
        ("begin lapse stopped begin", Phase.REACQUIRING, 7),
        ("begin lapse stopped begin acquired", Phase.RUNNING, 0),
        ("begin lapse stopped begin give_up", Phase.ACQUIRING, 0),
        ("begin lapse stopped begin end", Phase.ENDING, 0),
        ("begin lapse stopped begin lapse", Phase.LAPSING, 7),
    ],
)
async def test_each_path_leads_to_its_phase(steps, phase, lapsed_term):
    state = after(steps)
    assert (state.phase, state.lapsed_term) == (phase, lapsed_term)
    is_between_tenures = phase in (Phase.IDLE, Phase.LAPSED)
    assert state.is_stopped == await returns(state.wait_until_stopped) == is_between_tenures


def test_a_step_that_the_phase_does_not_allow_is_a_bug():
    with pytest.raises(AssertionError, match="a tenure that is RUNNING cannot take BEGIN"):
        after("begin acquired begin")
    with pytest.raises(AssertionError):
        after("begin end guard_accepted")


@pytest.mark.parametrize("end", ["end", "lapse"])
def test_the_guard_has_to_accept_each_tenure_anew(end):
    assert after("begin").guard_has_accepted is False
    assert after("begin acquired guard_accepted").guard_has_accepted is True
    assert after(f"begin guard_accepted {end}").guard_has_accepted is False


def test_a_second_request_for_a_stop_changes_only_its_reason():
    state = TenureState()
    state.plan_stop(7, "switchover").is_abandoned = True
    assert state.plan_stop(7, "exit") == PlannedStop(7, "exit", is_abandoned=True)
    assert state.plan_stop(8, "drain") == PlannedStop(8, "drain")


@pytest.mark.parametrize(("term", "holds"), [(7, True), (8, False)])
async def test_a_planned_stop_holds_for_the_rest_of_its_term(term, holds):
    state = TenureState()
    state.plan_stop(7, "switchover")
    state.forget_stop_of_other_term(term)
    assert (state.planned_stop is not None) == await returns(state.wait_for_planned_stop) == holds
