"""Runs each trial of `tests.trials.eligibility` once, to check that the leader is eligible.

Each fails unless the right node serves the client. The trial script measures how soon. The slow
cases, priorities and flapping interfaces, run on simulated time in
`tests/node/test_node_placement.py`.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from attrs import evolve

from tests.hosts import TOOLS, needs
from tests.trials.eligibility import KINDS, Scene, attempt, kill_others

TURNS = {
    "clients": KINDS["clients"],
    "frozen": KINDS["frozen"],
    "drain": KINDS["drain"],
    "newest": KINDS["newest"],
    "kills": evolve(KINDS["kills"], trial=partial(kill_others, kills=1)),
}

pytestmark = [pytest.mark.netns, needs(*TOOLS, "curl")]


def test_a_client_is_served_again_whatever_the_leader_lacks(workdir: Path) -> None:
    """The faults occur one after another, on one cluster."""
    with Scene(workdir, {}, {}, {}) as scene:
        for kind in TURNS.values():
            kind.trial(scene)
            scene.undo_faults()
        assert scene.overlaps() == ()


def test_the_only_eligible_node_serves() -> None:
    outcome = attempt(KINDS["one"])
    assert outcome.error == ""
