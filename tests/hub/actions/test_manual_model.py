"""In random histories, each device gets the access that the manual promises."""

import pytest

from tests.hub.actions import manual_model
from tests.hub.actions.manual_histories import Run, describe, shorten
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

STEPS = 60
SEEDS = mostly_for_release(range(60), landing=2)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", SEEDS)
async def test_devices_get_what_the_manual_says(unformed, monkeypatch, seed):
    run = Run(monkeypatch)
    if disagreement := await run.play(run.random_steps(seed, STEPS)):
        steps = await shorten(run.steps, disagreement.kind, monkeypatch)
        pytest.fail(f"{await Run(monkeypatch).play(steps)}, after\n{describe(steps)}")
    assert len(run.accepted) > STEPS / 3, "nefia has refused too much for a comparison"


@pytest.mark.release
async def test_a_difference_from_the_manual_is_found_and_shortened(unformed, monkeypatch):
    monkeypatch.setattr(manual_model.Model, "suspend", lambda *_: None)
    needed = [
        ("add", {"name": "laptop"}),
        ("assign", {"device": "laptop", "who": "gina"}),
        ("suspend", {"who": "gina"}),
    ]
    steps = [("add", {"name": "phone"}), *needed]
    assert await shorten(steps, "kept out", monkeypatch) == needed
