"""The leader's notice about the addresses that a tunnel has left for new devices."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice


class NetworkNearlyFull(Notice, tag="tunnel_network_nearly_full"):
    """At most a tenth of the tunnel's addresses are free. Devices that have an address are not
    affected. Without a free address, no device can be added or invited."""

    alerts = True
    scope = "cluster"
    step = (
        "let new devices have the addresses of removed ones, with `nefia tunnel defaults "
        "--reuse-addresses-after 90d`. Or add a network to the `Address` in the tunnel's file"
    )
    says = "{service} is running out of addresses for new devices: {free} of {total} are free"
    service: Public[str]
    free: int
    """How many more devices can get an address."""
    total: int
    """The host addresses in the tunnel's networks, of the IP version that has the fewest free."""
