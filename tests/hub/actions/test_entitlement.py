"""Nobody reaches more than was last granted, and nobody who is entitled is locked out."""

import pytest

from tests.hub.actions.entitlement import Company
from tests.hub.actions.rechecked import RecheckedCompany
from tests.hub.actions.restoring import without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

STEPS = 150
SEEDS = [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(3, 40))]


@pytest.fixture(autouse=True)
def without_daily_limit(monkeypatch):
    monkeypatch.setattr("nefia.state.tunnels.visitors.MAX_RETIRED_PER_DAY", 10 * STEPS)


@pytest.mark.parametrize("seed", SEEDS)
async def test_access_is_what_was_last_granted(office, seed):
    await Company(office, seed).run(STEPS)


@pytest.mark.release
@pytest.mark.parametrize(
    "seed", [110, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(111, 120))]
)
async def test_access_is_what_was_last_granted_through_failovers(three, seed):
    await Company(three, seed).run(STEPS)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 20))]
)
async def test_access_follows_a_provider_that_is_asked_again(unformed, seed):
    await unformed.cluster.form(*("n1", "n2", "n3")[: 1 if seed < 10 else 3])
    await RecheckedCompany(unformed, seed).run(STEPS)
