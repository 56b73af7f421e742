"""A name server is worth less than its tunnel."""

from nefia.node.placement.picture import Move, Picture, Stay, Voter
from nefia.node.placement.rule import decide
from nefia.raft.leader_preference import Ability, Eligibility


def decision(fails_here: str, fails_there: str) -> Move | Stay:
    suspect = Eligibility(Ability.SUSPECT)
    leader = Voter(node_id="a", eligibility=suspect, given_up=frozenset({fails_here}))
    standby = Voter(node_id="b", eligibility=suspect, given_up=frozenset({fails_there}))
    return decide(Picture(leader, (standby,), to_move=leader.given_up))


def test_a_failing_tunnel_moves_to_a_node_without_dns_and_stays_there():
    assert isinstance(decision(fails_here="wg0", fails_there="wg0:dns"), Move)
    assert isinstance(decision(fails_here="wg0:dns", fails_there="wg0"), Stay)
    assert isinstance(decision(fails_here="wg0:dns", fails_there="wg0:dns"), Stay)
