"""Which names in a listening address count as loopback that nobody has asked for."""

import pytest

from nefia.api.remarks.net import ListensOnLoopback
from nefia.config.validation.loopback_names import are_on_this_machine, loopback_name

KEY = "cluster.bind_addr"
HOSTS = {
    "own": ["127.0.1.1"],
    "both": ["127.0.1.1", "192.0.2.1"],
    "other": ["192.0.2.2"],
    "unknown": [],
    "localhost": ["127.0.0.1"],
    "127.0.0.1": ["127.0.0.1"],
}


def test_a_name_is_reported_although_a_second_look_up_would_fail():
    answers = iter([["127.0.1.1"], []])
    found = loopback_name(KEY, "own:9700", lambda host: next(answers))
    assert found == ListensOnLoopback(KEY, "own", "127.0.1.1", 9700)


@pytest.mark.parametrize("host", ["both", "other", "unknown", "localhost", "127.0.0.1"])
def test_other_hosts_are_not_reported(host):
    assert loopback_name(KEY, f"{host}:9700", HOSTS.get) is None


@pytest.mark.parametrize(
    ("others", "is_trial"),
    [([], False), (["own:1", "localhost:2"], True), (["own:1", "other:2"], False)],
)
def test_a_local_trial_has_other_nodes_and_all_are_on_loopback(others, is_trial):
    assert are_on_this_machine(others, HOSTS.get) == is_trial
