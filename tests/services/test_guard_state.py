"""The phases of the guard, as its daemon follows them. test_guard_client.py has real guards."""

import pytest
import trio
import trio.testing

from nefia.base.errors import GuardLost
from nefia.services.guard_client.state import GuardState

pytestmark = pytest.mark.realtime


def test_only_the_answer_to_the_newest_request_of_a_living_guard_counts():
    state = GuardState(GuardLost("it starts"))
    state.connected()
    state.requested(1)
    state.requested(2)
    assert [state.is_awaited(seq) for seq in (1, 2)] == [False, True]
    state.lost(GuardLost("it exits"))
    assert not state.is_awaited(2)


async def test_a_wait_for_a_ready_guard_outlasts_a_tenure_and_a_loss(nursery):
    state = GuardState(GuardLost("it starts"))
    state.connected()
    state.over()
    state.requested(1)
    is_ready = trio.Event()

    async def wait():
        await state.wait_until_ready()
        is_ready.set()

    nursery.start_soon(wait)
    for step in (state.ended, lambda: state.lost(GuardLost("it died")), state.connected):
        await trio.testing.wait_all_tasks_blocked()
        step()
    await trio.testing.wait_all_tasks_blocked()
    assert not is_ready.is_set()
    state.over()
    await trio.testing.wait_all_tasks_blocked()
    assert is_ready.is_set()
