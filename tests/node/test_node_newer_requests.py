"""A request that a member does not know needs an upgrade, and is no typing error."""

import pytest

from nefia.base.errors import InvalidArgument, NefiaError, UnknownAction
from tests.node.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("request_", "kind", "lacking"),
    [
        ({"action": "queue_pause"}, UnknownAction, 'action "queue_pause"'),
        ({"action": "queue_stats", "limits": 1}, InvalidArgument, 'parameter "limits"'),
    ],
)
async def test_the_follower_names_the_older_leader(
    cluster: Cluster, request_: dict, kind: type[NefiaError], lacking: str
) -> None:
    with pytest.raises(kind) as refused:
        await cluster.up["n2"].node.forwarder.forward(request_)
    assert refused.value.message.startswith("the leader n1 runs an earlier version of nefia")
    assert lacking in refused.value.message
    assert refused.value.hint.startswith("finish the upgrade")
