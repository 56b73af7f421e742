"""What the comparison with the last release takes for a loss."""

from random import Random

import pytest

from benchmarks.regression import Cost, until_sure

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("ratios", "is_loss"),
    [
        ([1.15] * 9, True),
        ([1.2] * 8 + [0.3], True),
        ([1.2] * 6, True),
        ([2.0] * 5, False),
        ([1.05] * 9, False),
        ([1.5] * 6 + [0.7] * 3, False),
        ([0.5] * 8 + [30], False),
    ],
)
def test_a_loss_is_both_large_and_steady_however_the_machine_drifts(ratios, is_loss):
    before = [2.0**number for number in range(len(ratios))]
    now = [each * ratio for each, ratio in zip(before, ratios, strict=True)]
    assert Cost("time", {"release": before, "nefia": now}).is_loss == is_loss


@pytest.mark.parametrize(("ratio", "fewest", "most"), [(1.15, 75, 100), (1.0, 0, 5)])
def test_a_loss_of_15_percent_is_seen_in_figures_that_vary_by_20(ratio, fewest, most):
    random = Random(0)

    def batch():
        ratios = [ratio * random.lognormvariate(0, 0.2) for _ in range(9)]
        return {"nefia": ratios, "release": [1.0] * 9}

    assert fewest <= sum(until_sure("silence", batch).is_loss for _ in range(100)) <= most
