"""How soon the services move to an eligible node, with the default timeouts."""

import pytest

from tests.end_to_end import eligibility
from tests.end_to_end.eligibility import PREFERRED, WITNESS, Scene
from tests.lab.hosts import TOOLS, needs

pytestmark = [needs(*TOOLS, "curl"), pytest.mark.alone]


@pytest.fixture
def worst(workdir, sized):
    """Each round has a fresh cluster, since a node that has just failed is treated differently."""

    def repeat(trial, nodes=({}, {}, {})):
        seconds = []
        for number in range(sized(1, 3, 20)):
            with Scene(workdir / str(number), *nodes) as scene:
                seconds.append(trial(scene))
            print(f"The right node served the client after {seconds[-1]:.2f} s.")
        return max(seconds)

    return repeat


def test_a_leader_that_loses_its_clients_is_replaced(worst):
    assert worst(eligibility.lose_clients) <= 3.0


def test_a_leader_whose_web_server_is_frozen_is_replaced(worst):
    assert worst(eligibility.freeze_server) <= 3.0


def test_the_one_node_that_can_serve_is_found_beside_a_witness(worst):
    assert worst(eligibility.leave_one, ({}, {}, {}, WITNESS)) <= 5.0


def test_a_successor_with_a_frozen_guard_is_passed_over(worst):
    assert worst(eligibility.freeze_successor, (PREFERRED, {"priority": 50}, {})) <= 5.0


def test_a_drained_leader_is_replaced(worst):
    assert worst(eligibility.drain_leader) <= 0.5


def test_a_drained_node_passes_on_the_newest_entries_and_runs_nothing(worst):
    worst(eligibility.drained_has_newest)


@pytest.mark.executes
def test_the_preferred_node_leads_again_after_a_restart(worst):
    assert worst(eligibility.preferred_returns, (PREFERRED, {}, {})) <= 30.0


def test_a_drained_node_runs_nothing_through_kills_of_the_others(workdir, sized):
    with Scene(workdir, {}, {}, {}) as scene:
        eligibility.kill_others(scene, kills=sized(1, 20))


def test_a_flapping_interface_of_the_preferred_node_causes_few_moves(workdir, sized):
    with Scene(workdir, PREFERRED, {}, {}) as scene:
        assert eligibility.flap(scene, times=sized(8, 36)) <= 6
