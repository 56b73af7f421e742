"""The choice of the preferred leader, over all states of a few nodes."""

from random import Random

import pytest
from attrs import fields_dict

from nefia.raft.leader_preference import (
    Ability,
    Eligibility,
    FailedChecks,
    best_first,
    is_second_choice,
    should_defer,
)
from tests.raft.raft_cluster import Cluster, members

VOTERS = ("a", "b", "c")
ABILITIES = tuple(Ability)


def test_the_best_campaign_first_and_ties_go_by_name() -> None:
    eligibility = {
        "a": Eligibility(Ability.WITNESS),
        "c": Eligibility(priority=60),
        "e": Eligibility(),
    }
    assert best_first({"e", "d", "c", "b", "a"}, eligibility) == ["c", "b", "d", "e", "a"]


def test_only_an_ineligible_node_defers_and_only_to_a_better_one() -> None:
    random = Random(1)
    for _ in range(1000):
        eligibility = {voter: Eligibility(random.choice(ABILITIES)) for voter in VOTERS}
        has_better = any(eligibility[other].ability > eligibility["a"].ability for other in VOTERS)
        waits = should_defer("a", VOTERS, eligibility)
        assert waits == (has_better and eligibility["a"].ability < Ability.SUSPECT)
        assert not all(should_defer(voter, VOTERS, eligibility) for voter in VOTERS)


@pytest.mark.parametrize(("voters", "heir"), [("abc", "c"), ("abcde", "b")])
def test_a_witness_with_the_newest_entry_leads_soon_but_only_if_it_must(voters, heir):
    cluster = Cluster(members(voters))
    leader = cluster.elect("a")
    for name in sorted({*voters} - {"a", "c"}):
        cluster.cut("a", name)
    leader.propose(cluster.now, [b"x"])
    cluster.pass_time(0.1)
    cluster.cut("a", "c")
    for name in voters[1:]:
        cluster[name].eligibility = {"c": Eligibility(Ability.WITNESS)}
        cluster[name].peer_lost(cluster.now, "a")
    cluster.pass_time(0.3)
    assert cluster[heir].leader


@pytest.mark.parametrize("kind", fields_dict(FailedChecks))
def test_no_count_of_failed_checks_is_negative(kind):
    """A member that sent one would outrank all that pass their checks."""
    with pytest.raises(ValueError, match="negative"):
        FailedChecks(**{kind: -1})


@pytest.mark.parametrize(
    ("own", "other", "is_second"),
    [
        (Eligibility(Ability.SUSPECT), Eligibility(), True),
        (Eligibility(Ability.SUSPECT), Eligibility(Ability.SUSPECT, priority=90), False),
        (Eligibility(), Eligibility(priority=90), False),
    ],
)
def test_only_a_suspect_voter_lets_a_sound_one_go_first(own, other, is_second):
    assert is_second_choice("a", ["b"], {"a": own, "b": other}) is is_second
