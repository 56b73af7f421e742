"""What `setup`, `tunnel init` and `tunnel gateway` share about the NAT of a gateway."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address

from nefia.api.cluster import GetStatus
from nefia.base.errors import NewerFormat, NoDaemon
from nefia.base.feature_levels import NAT_LEVEL
from nefia.cli.framework import Setup


def feature_level(setup: Setup) -> int | None:
    """Return the cluster's feature level, or None if this node's daemon does not run."""
    with suppress(NoDaemon):
        return setup.call(GetStatus()).feature_level
    return None


def allows(level: int | None, needed: int) -> bool:
    return level is None or level >= needed


def require_level(level: int | None, needed: int, key: str) -> None:
    if not allows(level, needed):
        raise NewerFormat(
            f"a member runs a version of nefia that does not know the setting {key}",
            hint="upgrade all members first; nefia cluster members -o wide has their versions",
        )


def new_gateway(
    setup: Setup, virtual_ip: str | None, *, has_nat: bool, has_config: bool
) -> dict[str, object]:
    """Return the keys of a new hub's gateway, as far as all members know them."""
    is_clustered = has_config and setup.load().cluster.enabled
    level = feature_level(setup) if is_clustered else None
    if not has_nat:
        require_level(level, NAT_LEVEL, "nat")
        return {"gateway": True, "nat": False}
    if virtual_ip and allows(level, NAT_LEVEL):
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
