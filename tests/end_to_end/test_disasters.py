"""A short run of `tests.trials.disasters`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.trials import disasters

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize("disaster", ["damage", "kill"])
def test_nothing_that_was_acknowledged_is_lost(
    workdir: Path, disaster: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disasters, "AWAY_SECONDS", 2.0)
    assert disasters.repeat(workdir, disaster, count=2, seed=1).total() == 2
