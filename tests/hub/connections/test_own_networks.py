"""A leader reads its own networks again after a change, against a real kernel."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trio

from nefia.hub.connections.serving import Serving
from nefia.hub.link.route_watch import RouteWatch
from nefia.linux.netlink import packed
from tests.hub.connections.stub_node import Node
from tests.lab.hosts import Host, needs_hosts
from tests.node.simulated import at_once

pytestmark = [pytest.mark.netns, needs_hosts]


def test_the_networks_are_read_only_when_they_may_have_changed(monkeypatch) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)

    async def follow(host: Host) -> None:
        serving = Serving("wg0", 1, Node())
        ledger = serving.ledger

        async def has_bridge() -> bool:
            await serving._follow_networks(routes)
            return "172.17.0.0/16" in map(str, ledger.own_networks)

        with closing(RouteWatch("lo")) as routes:
            assert not await has_bridge()
            ledger.own_networks = frozenset()
            await serving._follow_networks(routes)
            assert not ledger.own_networks, "they were read although nothing has changed"
            host.run("ip", "address", "add", "172.17.0.1/16", "dev", "docker0")
            assert await has_bridge()
            ledger.moving = frozenset([packed("172.17.0.1")])
            assert not await has_bridge()

    with Host() as host, ThreadPoolExecutor(1, initializer=host.move_thread_here) as there:
        host.run("ip", "link", "add", "docker0", "type", "bridge")
        there.submit(trio.run, follow, host).result()
