"""What the comparison with the last release takes for a loss."""

import pytest

from benchmarks.regression import Cost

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
