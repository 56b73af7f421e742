"""Compares the networks in which the members would put each virtual IP.

A virtual IP moves by ARP or neighbour discovery, so it works only on the link of its clients. A
node cannot tell alone that its `interface` is on another link, because it needs no address of its
own there. So interfaces count as one link if they have a network in common, and one without any
network is given the benefit of the doubt.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping

from nefia.api.remarks import Remark
from nefia.api.remarks.node import NoVirtualIpInterface, VirtualIpNeedsRoute, VirtualIpOnOtherLink
from nefia.node.placement.member_health import Attachment, MemberHealth


def misplaced(health: MemberHealth) -> Iterator[tuple[tuple[str, str] | None, Remark]]:
    """Yield a finding for each member on which a virtual IP would not work.

    It comes with the service and the member, or with None if the address may well be routed.
    """
    services: dict[str, dict[str, Attachment]] = defaultdict(dict)
    for node_id in sorted(health.members):
        report = health.report_of(node_id)
        for attachment in report.attachments if report else ():
            services[attachment.service][node_id] = attachment
    # The report of a member that is away may be out of date.
    judged = {health.node_id, *health.connected()} - health.placement.drained
    for service, nodes in services.items():
        for node_id, it in nodes.items():
            # A node's own problem is already its reason for being ineligible.
            if it.problem and node_id in judged - {health.node_id}:
                yield (service, node_id), NoVirtualIpInterface(service, node_id, it.problem)
        yield from _on_other_links(service, nodes, judged)


def _on_other_links(
    service: str, nodes: Mapping[str, Attachment], judged: Collection[str]
) -> Iterator[tuple[tuple[str, str] | None, Remark]]:
    inside = [node_id for node_id, it in nodes.items() if it.is_inside]
    models = inside or [node_id for node_id, it in nodes.items() if it.networks][:1]
    link = {network for node_id in models for network in nodes[node_id].networks}
    for _ in nodes:  # A node that is in two networks shows that both are on the link.
        link = link.union(*(it.networks for it in nodes.values() if link & {*it.networks}))
    versions = {":" in network for network in link}
    for node_id, it in nodes.items():
        is_comparable = any((":" in network) in versions for network in it.networks)
        if node_id not in judged or not is_comparable or link & {*it.networks}:
            continue
        facts = service, it.address, node_id, it.networks, models[0], nodes[models[0]].networks
        if inside or it.needs_arp:
            yield (service, node_id), VirtualIpOnOtherLink(*facts)
        else:
            yield None, VirtualIpNeedsRoute(*facts)
