"""Finds out beforehand whether the members would put a virtual IP on different links.

`node.monitors.virtual_ip_networks` has the rule, and applies it to the running configuration. A
push and a join apply it to one that is not in force yet.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing

from nefia.api.remarks.node import VirtualIpOnOtherLink
from nefia.config import Config
from nefia.config.schema.services import AddressConfig
from nefia.linux.netlink import NETLINK_ROUTE, Netlink
from nefia.node.monitors.virtual_ip_networks import on_other_links
from nefia.node.placement.member_health import Attachment
from nefia.services.virtual_ip.interfaces import on_tunnels


def own_attachments(config: Config) -> tuple[Attachment, ...]:
    """Return where this machine would put the virtual IPs. Blocks."""
    left_out = on_tunnels(config.services)
    addresses = [
        each
        for each in config.services
        if isinstance(each, AddressConfig) and each.name not in left_out
    ]
    if not (addresses and config.cluster.may_lead):
        return ()
    from nefia.services.virtual_ip.attachments import attachments  # The import is slow.

    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return tuple(attachments(addresses, netlink.dump_addresses(), netlink.find_link))


def compared(by_node: Mapping[str, Sequence[Attachment]]) -> Iterator[VirtualIpOnOtherLink]:
    """Yield a fault for each of these nodes whose clients the virtual IP would not reach."""
    by_service: dict[str, dict[str, Attachment]] = defaultdict(dict)
    for node_id, of_node in sorted(by_node.items()):
        for each in of_node:
            by_service[each.service][node_id] = each
    for service, nodes in by_service.items():
        for _, found in on_other_links(service, nodes, judged=nodes):
            if isinstance(found, VirtualIpOnOtherLink):
                yield found


def uncured(config: Config, shown: Iterable[VirtualIpOnOtherLink]) -> list[VirtualIpOnOtherLink]:
    """Return those of the daemon's faults that this node would still have with `config`. Blocks."""
    own = {(config.node_id, it.service, it.address, it.networks) for it in own_attachments(config)}
    return [it for it in shown if (it.node, it.service, it.address, it.networks) in own]
