"""Finds a gateway whose open connections cannot be replicated, since it has no `nat_source`.

Such a gateway masquerades its clients as the leader's own address. That address does not move at a
failover, so the connections end. `nat_source` names a virtual IP to send from instead.
"""

from collections.abc import Iterable, Iterator
from itertools import takewhile

from nefia.api.remarks.gateways import GatewaySendsFromNode
from nefia.config.schema.services import ServiceConfig, WireguardConfig


def missing_nat_source(
    tunnel: WireguardConfig, services: Iterable[ServiceConfig]
) -> Iterator[GatewaySendsFromNode]:
    """Yield the notice that both status and `config check` show, with an address to use."""
    if tunnel.sends_from_node and tunnel.replicate_connections:
        earlier = takewhile(lambda each: each.name != tunnel.name, services)
        virtual_ips = [ip for each in earlier for ip in each.ips]
        yield GatewaySendsFromNode(tunnel.name, [*tunnel.sources] or virtual_ips[:1])
