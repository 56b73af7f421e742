"""This checkout's command and MCP server keep the only CA key from a leader of 0.10.0."""

import pytest
import trio

from nefia.tls.keystore import CA_KEY
from tests.cli.mcp.stdio_agent import agent
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.tls.certificates import signer

pytestmark = pytest.mark.end_to_end

WITHOUT_LOSSES = "c0ae07d"


@pytest.fixture
def cluster(workdir):
    """Only node-2 is upgraded, and only node-3 has the CA key."""
    with new_cluster(workdir, raft=PATIENT, tls=True) as cluster:
        first, _, third = cluster.daemons
        first.release = third.release = WITHOUT_LOSSES
        key = workdir / "node-3-tls" / CA_KEY
        key.touch(mode=0o600)
        key.write_bytes(signer("authority").key_pem)
        cluster.form().lead_with(first)
        yield cluster


def test_the_loss_has_to_be_accepted(cluster):
    leader, upgraded, _ = cluster.daemons
    removal = ("cluster", "remove-peer", "node-3", "--forward")

    async def ask_as_an_agent():
        async with agent(upgraded) as client:
            arguments = {"id": "node-3", "forward": True}
            return await client.call_tool("nefia.cluster.remove_peer", arguments)

    assert "loss_not_accepted" in upgraded.refused(*removal)
    assert "only_ca_key" in trio.run(ask_as_an_agent).content[0].text
    assert len(leader.call("members")["members"]) == 3
    upgraded.ok(*removal, "--yes")
    assert len(leader.call("members")["members"]) == 2
