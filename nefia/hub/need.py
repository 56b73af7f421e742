"""Decides whether a daemon has to load the hub. It imports none of the hub's behaviour."""

from collections.abc import Sequence
from contextlib import suppress

from nefia.base.container import is_container
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.gateway.records import has_turned_forwarding_on, recorded_interfaces
from nefia.linux import nftables as nft


def is_needed(services: Sequence[ServiceConfig]) -> bool:
    """Blocks, since it looks for what the tunnels of an earlier configuration have left.

    A container is there for a hub, and is told of its machine's forwarding before it has a tunnel.
    """
    if is_container() or any(isinstance(it, WireguardConfig | PortalConfig) for it in services):
        return True
    if recorded_interfaces() or has_turned_forwarding_on():
        return True
    # The question makes the kernel load nftables, which a node without a guard never needs.
    return any(each.is_external for each in services) and _has_forward_tables()


def _has_forward_tables() -> bool:
    """Of nefia's tables, only the hub's see forwarded packets."""
    with suppress(OSError):
        return any(it.table.startswith(nft.table_name("")) for it in nft.base_chains(nft.FORWARD))
    return False
