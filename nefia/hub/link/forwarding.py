"""Turns on the kernel's IP forwarding, and finds out where a hub lacks it.

Some hubs set up forwarding and NAT by *hooks*, the PreUp and PostUp commands of their WireGuard
file. This module also recognizes such hooks, and notices when a firewall's reload has deleted their
NAT.
"""

import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

import trio

from nefia.config.migrations.former_hooks import NAT_TABLE
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.linux import nftables as nft
from nefia.state.tunnels.validation import is_host

SYSCTLS = Path("/proc/sys/net")
ROUTES = Path("/proc/net/route")
MAX_ROUTES_READ = 1000
IPV4_FORWARDING = "net.ipv4.ip_forward"
DOCKER_DAEMONS = ("dockerd", "/snap/docker/current/bin/dockerd")
_IPV4_SWITCH = "ipv4/ip_forward"
_IPV6_SWITCH = "ipv6/conf/all/forwarding"
_IPV4_OF_NEW_LINKS = "ipv4/conf/default/forwarding"
_MAIN_SWITCHES = {4: _IPV4_SWITCH, 6: _IPV6_SWITCH}


def turn_on(interface: str, versions: Collection[int]) -> None:
    """Turn forwarding on where it is off. It is never turned off, since others may rely on it.

    `forwarding_off` finds what the kernel has refused.
    """
    for version in to_turn_on(versions):
        switch = _switch_of(version)
        if version == 6:
            # With accept_ra=1, a router ignores advertisements, and would lose its default route.
            for each in SYSCTLS.glob("ipv6/conf/*/accept_ra"):
                _replace(each, b"1", b"2")
        _replace(SYSCTLS / switch, b"0", b"1")
        if switch == _IPV4_OF_NEW_LINKS:
            for each in SYSCTLS.glob("ipv4/conf/*/forwarding"):
                if each.parent.name != "all":  # That is another name of net.ipv4.ip_forward.
                    _replace(each, b"0", b"1")
    if 4 in versions:
        _replace(SYSCTLS / f"ipv4/conf/{interface}/forwarding", b"0", b"1")


def to_turn_on(versions: Collection[int]) -> list[int]:
    """Return the IP versions for which `turn_on` would make the whole machine forward."""
    off = [each for each in versions if _is_off(_MAIN_SWITCHES[each]) and _is_off(_switch_of(each))]
    return [each for each in off if os.access(SYSCTLS / _switch_of(each), os.W_OK)]


def _switch_of(version: int) -> str:
    """Docker makes FORWARD drop by default only if it finds net.ipv4.ip_forward off.

    So where Docker may still start, that sysctl is left to it. Each link has a switch of its own,
    which is all that the kernel asks about a packet.
    """
    if version == 4 and any(map(shutil.which, DOCKER_DAEMONS)):
        return _IPV4_OF_NEW_LINKS
    return _MAIN_SWITCHES[version]


def has_own_switch_on(link: str) -> bool:
    return not _is_off(f"ipv4/conf/{link}/forwarding")


def is_on(version: int) -> bool:
    switches = (_IPV4_SWITCH, _IPV4_OF_NEW_LINKS) if version == 4 else (_IPV6_SWITCH,)
    return any(os.path.exists(SYSCTLS / each) and not _is_off(each) for each in switches)


def is_ipv4_off() -> bool:
    return _is_off(_IPV4_SWITCH)


def _replace(sysctl: Path, old: bytes, new: bytes) -> None:
    with suppress(OSError):
        if sysctl.read_bytes().strip() == old:
            sysctl.write_bytes(new)


def forwarding_off(
    interface: str, hub: TunnelFile, routes: Iterable[str], *, gateway: bool
) -> list[str]:
    """Return the sysctls for forwarding that are off, although a gateway or a route suggests them.

    A route counts if it leads beyond the hub's own networks. It proves nothing, since the hub may
    be the only one that talks to that network.
    """
    # Where Address has no prefix, even the peers' own addresses need routes.
    with_network = {each.version for each in hub.addresses if each.network.num_addresses > 1}
    routed = ((6 if ":" in network else 4, is_host(network)) for network in routes)
    versions = {version for version, single in routed if not single or version in with_network}
    if is_gateway(hub):
        versions.add(4)
    if gateway:
        versions |= {each.version for each in hub.addresses}
    switches = {
        4: (f"ipv4/conf/{interface}/forwarding", IPV4_FORWARDING),
        6: (_IPV6_SWITCH, "net.ipv6.conf.all.forwarding"),
    }
    needed = [switches[each] for each in sorted(versions)]
    off = [name for path, name in needed if _is_off(path)]
    if gateway and 4 in versions and IPV4_FORWARDING not in off:
        off += _closed_uplinks(interface)
    return off


def _closed_uplinks(interface: str) -> list[str]:
    """Return the sysctls that keep all replies out. Somebody has set them, so they stay.

    The uplinks are the links with a default route, or else all that have a route.
    """
    rows: list[list[str]] = []
    with suppress(OSError), ROUTES.open() as table:
        # A router may have a million routes. The kernel lists the default ones first.
        rows = [line.split() for line in islice(table, 1, MAX_ROUTES_READ)]
    masks = [(row[0], int(row[7], 16)) for row in rows if row[0] not in (interface, "*")]
    with_default_route = {link for link, mask in masks if not mask}
    links = with_default_route or {link for link, _ in masks}
    if not all(_is_off(f"ipv4/conf/{link}/forwarding") for link in links):
        return []
    return [f"net.ipv4.conf.{link.replace('.', '/')}.forwarding" for link in sorted(links)]


def is_gateway(hub: TunnelFile) -> bool:
    """Return whether hooks set up NAT or forwarding for IPv4.

    Hooks for IPv6 do not count, because tools write them even if IPv6 is unused.
    """
    has_ipv4 = any(address.version == 4 for address in hub.addresses)
    return has_ipv4 and any(map(_sets_up_router, (*hub.pre_up, *hub.post_up)))


def _sets_up_router(hook: str) -> bool:
    by_iptables = any(target in hook for target in ("MASQUERADE", "SNAT", "FORWARD"))
    return (by_iptables and "iptables" in hook) or "masquerade" in hook


class HookNat:
    """Notices when the NAT that a hub's hooks have put into nftables disappears.

    It is gone once all the postrouting chains that had rules after the hooks are empty, unless the
    operator's saved ruleset masquerades in their place.
    """

    def __init__(self, interface: str, hub: TunnelFile) -> None:
        hooks = "\n".join((*hub.pre_up, *hub.post_up))
        self._has_nat = any(word in hooks for word in ("MASQUERADE", "SNAT", "masquerade"))
        self._table = NAT_TABLE.replace("%i", interface) if NAT_TABLE in hooks else ""
        self._chains: list[nft.Chain] | None = None
        self._generation = 0
        self.is_gone = False

    async def check(self) -> None:
        with suppress(OSError):
            if self._has_nat and (generation := nft.generation()) != self._generation:
                await trio.to_thread.run_sync(self._look, abandon_on_cancel=True)
                self._generation = generation

    def _look(self) -> None:
        rules = {
            each: b"".join(nft.Table(each.table, each.family).rules(each.name))
            for each in nft.base_chains(nft.POSTROUTING)
            if each.table == self._table or not each.table.startswith("nefia")
        }
        chains = [each for each in rules if rules[each] and self._table in ("", each.table)]
        if self._chains is None:
            self._chains = chains
        # Other hooks may have used iptables-legacy, which no reload of nftables affects.
        was_in_nftables = bool(self._chains or self._table)
        is_gone = was_in_nftables and set(chains).isdisjoint(self._chains)
        # Docker's rules have no expression of this name, since iptables writes them.
        self.is_gone = is_gone and not any(b"masq\0" in each for each in rules.values())


def _is_off(path: str) -> bool:
    with suppress(OSError):
        return (SYSCTLS / path).read_bytes().strip() == b"0"
    return False
