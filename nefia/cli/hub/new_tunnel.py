"""The network and the MTU that a new hub gets if nobody names any."""

import subprocess
from contextlib import suppress

lazy from nefia.hub.link.device import ETHERNET_MTU, USUAL_MTU, default_route_mtu

DEFAULT_ADDRESSES = (
    *(f"10.{number}.0.1/24" for number in range(77, 100)),
    *(f"172.27.{number}.1/24" for number in range(77, 100)),
    *(f"192.168.{number}.1/24" for number in range(227, 250)),
)
"""The first that overlaps nothing on this machine is taken. An office may use all of 10.0.0.0/8."""
IP_SECONDS = 5.0


def mtu_for_new_hub() -> int | None:
    """Return the MTU to write into the hub's file, or None if the link may follow the uplink.

    An uplink with jumbo frames would give the link an MTU such as 8921, but the clients' packets
    cross the internet, which carries 1500 bytes.
    """
    with suppress(OSError, subprocess.SubprocessError):
        said = subprocess.check_output(
            ("ip", "-json", "-batch", "-"),
            input="link show\nroute show default\n",
            text=True,
            timeout=IP_SECONDS,
        )
        if default_route_mtu(said) > ETHERNET_MTU:
            return USUAL_MTU
    return None
