"""A short run of `python -m tests.trials.corruption`, on real daemons."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.trials.corruption import two_corrupt_snapshots

pytestmark = pytest.mark.realtime


def test_two_corrupt_snapshots_lose_nothing(workdir: Path) -> None:
    two_corrupt_snapshots(workdir)
