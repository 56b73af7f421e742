"""Runs each trial of `tests.trials.eligibility` once, to check that the leader is eligible.

Each fails unless the right node serves the client. The trial script measures how soon. The slow
cases, priorities and flapping interfaces, run on simulated time in
`tests/node/test_node_placement.py`.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest
from attrs import evolve

from tests.end_to_end.lan import SERVICE, V4, Lan
from tests.lab.hosts import TOOLS, needs
from tests.trials.eligibility import KINDS, Scene, attempt, kill_others
from tests.waiting import until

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


def test_the_address_leaves_a_leader_that_reaches_only_the_witness(workdir: Path) -> None:
    with Lan(workdir, [SERVICE | {"interface": "eth0"}]) as lan:
        first, second, witness = lan.nodes
        cluster = json.loads(witness.config.read_text())["cluster"] | {"may_lead": False}
        witness.config.write_text(json.dumps({"cluster": cluster}))
        lan.form()
        lan.cluster.lead_with(first)
        until(lambda: lan.has(first, V4), "the first server has the address")
        lan.ip(first, "route add blackhole 10.231.7.2")
        lan.ip(first, "link set eth0 down")
        until(lambda: lan.has(second, V4), "the other server has the address")
        assert not lan.has(first, V4)
        until(lambda: "n2 is reachable only through n3" in first.log_text, "the log has it")
