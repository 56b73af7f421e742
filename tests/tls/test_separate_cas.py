"""Two nodes that list each other as peers, and have each made a cluster with its own CA."""

import pytest
import trio

from nefia.node.cluster.duplicate_cluster import ASK_SECONDS
from tests.daemon.commands import add_reactor
from tests.tls.cluster import new_ca, soon, tls_cluster, write_credentials


def serves(member):
    return [each.state for each in member.node.services.status()] == ["running"]


@pytest.mark.release
@pytest.mark.simulated
async def test_the_one_that_gives_way_keeps_doing_so():
    async with tls_cluster(formed=False) as cluster:
        first, second = both = cluster.members[:2]
        write_credentials(second.directory, new_ca(), second.id)
        for member in both:
            member.configure(peers=[{"id": each.id, "address": each.address} for each in both])
            add_reactor(member)
            await member.start()
            await member.ask("init")
            await soon(lambda member=member: serves(member))
            await member.kill()
        for member in both:
            await member.start()
        await soon(lambda: "yields to it" in first.warning + second.warning)
        lost, kept = both if "yields to it" in first.warning else both[::-1]
        await soon(lambda: serves(kept) and not serves(lost))
        for _ in range(10):
            await trio.sleep(ASK_SECONDS)
            assert "yields to it" in lost.warning
            assert (serves(lost), serves(kept)) == (False, True)
