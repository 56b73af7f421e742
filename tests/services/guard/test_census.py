"""What the guard concludes from /proc, which is not read in one instant."""

from __future__ import annotations

import subprocess

import pytest

from nefia.services.guard import children


def test_a_descendant_that_the_list_misses_still_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """As one does that is forked after the list was made, by a parent that has ended since."""
    monkeypatch.setattr(children, "_processes", lambda: iter(()))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        assert children.Children("mark").census() == (frozenset(), True)
