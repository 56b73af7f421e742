"""A project whose worker exits with 0 after each batch, as with `--max-jobs`."""

import pytest

from tests.lab.procedures import status_of
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import deployed
from tests.waiting import at_leisure

PROGRAMS = {
    "batch": "echo $NEFIA_NODE_ID >> /shared/$1; sleep $2",
    "idle": "trap exit TERM; sleep 1d & wait",
}
PROJECT = """
services:
  worker:
    image: batches
    command: batch {name} 2
    volumes: ["/shared:/shared"]
    restart: "{restart}"
"""
HELPER = "  helper: {image: batches, command: idle}\n"
KEYS = "accept_local_data: [/shared], check_interval: 300ms"


@pytest.fixture(scope="module", autouse=True)
def image(site):
    make_image(site.machines, "batches", PROGRAMS)


@pytest.mark.parametrize(
    ("name", "restart", "others", "batches", "is_worker"),
    [
        ("alone", "no", "", 5, True),
        # Docker's pause doubles with each batch, and soon lasts for several looks.
        ("restarted", "always", "", 8, True),
        ("helped", "always", HELPER, 8, True),
        ("undeclared", "always", HELPER, 8, False),
    ],
)
def test_it_stays(site, name, restart, others, batches, is_worker):
    text = PROJECT.format(name=name, restart=restart) + others
    with deployed(site, name, text, f"{KEYS}, finishes_jobs: {is_worker}".lower()) as leader:
        starts = leader.shared / name
        at_leisure(lambda: starts.read_text().count("\n") >= batches, "it makes its batches", 180)
        assert set(starts.read_text().split()) == {leader.node_id}
        assert [each["error"] for each in status_of(leader)["services"]] == [None]
