"""What `setup`, `tunnel init` and `tunnel gateway` share about the NAT of a gateway."""

from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address


def new_gateway(virtual_ip: str | None, *, has_nat: bool) -> dict[str, object]:
    """Return the keys of a new hub's gateway."""
    if not has_nat:
        return {"gateway": True, "nat": False}
    if virtual_ip:
        return {"gateway": True, "nat_source": virtual_ip}
    return {"gateway": True}


def route_lines(networks: Iterable[IPv4Network | IPv6Network], sources: Sequence[str]) -> list[str]:
    """Return the advice for a gateway without NAT. `sources` are the tunnel's virtual IPs."""
    by_version = {ip_address(each).version: each for each in sources}
    lines = ["The gateway has no NAT, so the router of your network needs these routes:"]
    for network in networks:
        via = by_version.get(network.version, f"a virtual IPv{network.version} address of the hub")
        lines.append(f"  {network} via {via}")
    lines.append(
        "If the router is on another link, give the hub a virtual IP there, and route via that one."
    )
    return lines
