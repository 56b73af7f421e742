"""A name server is worth less than its tunnel."""

from attrs import evolve

from nefia.node.placement.evidence import Evidence
from nefia.node.placement.picture import Move, Stay, Voter
from nefia.node.placement.rule import decide
from nefia.raft.leader_preference import Ability, Eligibility
from nefia.state.records import TunnelDns
from tests.node.staged import StagedNode


def decision(fails_here: str, fails_there: str) -> Move | Stay:
    node = StagedNode()
    node.run_everywhere("wg0")
    record = TunnelDns(service="wg0", address="10.0.0.1", domain="vpn.internal", upstreams=())
    node.replica.applier.machine.tunnels.of(TunnelDns).put("wg0", record)
    picture = Evidence(node.records, node.results, node.findings, node.clock).picture(node.leader)
    suspect = Eligibility(Ability.SUSPECT)
    leader = Voter(node_id="a", eligibility=suspect, given_up=frozenset({fails_here}))
    standby = Voter(node_id="b", eligibility=suspect, given_up=frozenset({fails_there}))
    return decide(evolve(picture, leader=leader, others=(standby,), to_move=leader.given_up))


async def test_a_failing_tunnel_moves_to_a_node_without_dns_and_stays_there():
    assert isinstance(decision(fails_here="wg0", fails_there="wg0:dns"), Move)
    assert isinstance(decision(fails_here="wg0:dns", fails_there="wg0"), Stay)
    assert isinstance(decision(fails_here="wg0:dns", fails_there="wg0:dns"), Stay)
