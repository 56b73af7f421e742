"""The fixed meanings in a flat rule, on which the kernel's tables and nefia's answers agree."""

from nefia.api.hub import access as api
from nefia.hub.access.spans import Spans
from nefia.state.records import FlatRule

DNS_PORT = 53
LINK_LOCAL = "169.254.0.0/16"
"""IPv6's link-local range needs no rule, since the kernel does not forward to it."""
_NOT_PUBLIC = (
    *("0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", LINK_LOCAL, "172.16.0.0/12"),
    *("192.168.0.0/16", "198.18.0.0/15", "224.0.0.0/3"),
)

ALL_ADDRESSES = Spans.of_networks(["0.0.0.0/0", "::/0"])
PUBLIC_ADDRESSES = Spans.of_networks(["0.0.0.0/0", "2000::/3"]) - Spans.of_networks(_NOT_PUBLIC)
LINK_LOCAL_ADDRESSES = Spans.of_networks([LINK_LOCAL])


def named_port(rule: FlatRule) -> int | None:
    """Return the port of a rule for a single one. Only such a rule opens a port of the members."""
    if not rule.ports:
        return None
    _, first, last = api.parse_ports(rule.ports)
    return first if first == last else None


def names_link_local(rule: FlatRule) -> bool:
    """Tell whether a rule's target lies within the link-local range. Only such a rule opens it.

    The exceptions do not count: a wide rule names nothing, however little they leave of it.
    """
    if not api.is_network(rule.to):
        return False
    outside = Spans.of_networks([rule.to]) - LINK_LOCAL_ADDRESSES
    return not outside
