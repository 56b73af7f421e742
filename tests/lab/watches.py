"""Closer looks than the observer's, for the length of a `with` block."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from attrs import define

from nefia.cli.drill import observers as drill
from nefia.cli.node_client import NodeClient
from tests.lab.hosts import Host
from tests.lab.site import Site
from tests.lab.tunnels import Ping, longest_gap

SETTLE_SECONDS = 2.0


@define
class Silence:
    seconds: float = 0.0
    """The longest time between two replies through the tunnel."""


@contextmanager
def listening(site: Site, device: Host) -> Iterator[Silence]:
    """Ping the hub through the device's tunnel during the block, and until the site is healthy."""
    ping = Ping(device)
    silence = Silence()
    try:
        time.sleep(SETTLE_SECONDS)
        yield silence
        site.healthy()
        time.sleep(SETTLE_SECONDS)
    finally:
        silence.seconds = longest_gap(ping.end())
    print(f"The tunnel was silent for {silence.seconds:.2f} s.")


@contextmanager
def _admin_clients(site: Site) -> Iterator[list[NodeClient]]:
    with ExitStack() as stack:
        clients = [NodeClient(each.node_id, str(each.socket), None) for each in site.powered]
        yield [stack.enter_context(closing(each)) for each in clients]


def elections(site: Site) -> dict[int, str]:
    """Return the cause of each term's election."""
    with _admin_clients(site) as clients:
        reader = drill.Observer(clients)
        for client in clients:
            reader.remember_history(client)
    return {term: str(cause) for term, cause in reader.causes.items()}


@contextmanager
def changes_go_on(site: Site) -> Iterator[None]:
    """Make changes during the block. Every node must then have each acknowledged change once."""
    queue = f"changes-{time.monotonic_ns()}"  # The requests' ids derive from it, and must be new.
    with _admin_clients(site) as clients:
        pusher = drill.Pusher(clients, queue)
        pusher.start()
        try:
            yield
        finally:
            pusher.stop()
        acknowledged = {each.number for each in pusher.acknowledged}
        assert acknowledged, "no change was acknowledged"
        for machine in site.powered:
            machine.wait_ready()
        site.cluster.wait_equal()
        _require_once_everywhere(site, queue, acknowledged)
        assert not pusher.clean_up(), "the changes could not be removed"


def _require_once_everywhere(site: Site, queue: str, changes: set[int]) -> None:
    with _admin_clients(site) as clients:
        for client in clients:
            held = Counter(drill.read_node_state(client, queue).changes)
            assert changes <= held.keys(), f"{client.node_id} has lost {changes - held.keys()}"
            assert set(held.values()) == {1}, f"{client.node_id} has made a change twice"
