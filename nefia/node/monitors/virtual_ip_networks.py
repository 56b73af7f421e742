"""Compares the networks in which the members would put each virtual IP.

Suppose that a virtual IP is 192.0.2.10, but node-2 would put it on an interface in 10.0.0.0/24. A
virtual IP moves by ARP or neighbour discovery, so it works only on the link of its clients. node-2
cannot tell alone that its interface is on another link, because a node needs no address of its own
in the virtual IP's network.

So each member reports the networks of its interface, as an `Attachment`. Interfaces count as one
link if they have a network in common. An interface without any network is not judged.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping

from nefia.api.remarks import Remark
from nefia.api.remarks.node import NoVirtualIpInterface, VirtualIpNeedsRoute, VirtualIpOnOtherLink
from nefia.node.placement.member_health import Attachment, MemberHealth


def misplaced(health: MemberHealth) -> Iterator[tuple[tuple[str, str] | None, Remark]]:
    """Yield a finding for each member on which a virtual IP would not work.

    Each finding comes with its subject, which is the service and the member. The subject is None
    if the finding is no fault, because the address may well be routed.
    """
    services: dict[str, dict[str, Attachment]] = defaultdict(dict)
    for node_id in sorted(health.members):
        report = health.report_of(node_id)
        for attachment in report.attachments if report else ():
            services[attachment.service][node_id] = attachment
    # The report of a member that is away may be out of date.
    judged = {health.node_id, *health.connected()} - health.placement.drained
    for service, nodes in services.items():
        for node_id, attachment in nodes.items():
            # A node's own problem is already its reason for being ineligible.
            if attachment.problem and node_id in judged - {health.node_id}:
                yield (service, node_id), NoVirtualIpInterface(service, node_id, attachment.problem)
        yield from on_other_links(service, nodes, judged)


def on_other_links(
    service: str, nodes: Mapping[str, Attachment], judged: Collection[str]
) -> Iterator[tuple[tuple[str, str] | None, Remark]]:
    """Yield a finding for each judged node that is not on the link of the reference nodes.

    The references are the nodes whose networks contain the virtual IP. If there are none, the
    first node that has any network is the reference.
    """
    inside = [node_id for node_id, attachment in nodes.items() if attachment.is_inside]
    with_networks = [node_id for node_id, attachment in nodes.items() if attachment.networks]
    references = inside or with_networks[:1]
    link = _networks_on_link(references, nodes)
    ip_versions = {_ip_version(network) for network in link}
    for node_id, attachment in nodes.items():
        networks = attachment.networks
        is_comparable = any(_ip_version(network) in ip_versions for network in networks)
        if node_id not in judged or not is_comparable or link.intersection(networks):
            continue
        reference = references[0]
        facts = service, attachment.address, node_id, networks, reference, nodes[reference].networks
        if inside or attachment.needs_arp:
            yield (service, node_id), VirtualIpOnOtherLink(*facts)
        else:
            yield None, VirtualIpNeedsRoute(*facts)


def _networks_on_link(references: Collection[str], nodes: Mapping[str, Attachment]) -> set[str]:
    """Return the networks that are known to be on the link of the reference nodes.

    An interface that is in two networks shows that both are on one link.
    """
    link = {network for node_id in references for network in nodes[node_id].networks}
    for _ in nodes:  # A chain of overlapping interfaces needs at most one round for each node.
        for attachment in nodes.values():
            if link.intersection(attachment.networks):
                link.update(attachment.networks)
    return link


def _ip_version(network: str) -> int:
    return 6 if ":" in network else 4
