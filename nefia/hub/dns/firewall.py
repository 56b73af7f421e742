"""Looks whether this machine's firewall would drop the devices' queries. nefia opens no port.

A standby has no tunnel through which to try that, so this only reads the rules. A firewall seems
closed if it drops by default, and has no rule for port 53 and none that accepts the whole tunnel.
"""

from __future__ import annotations

import re
from contextlib import suppress

import trio

from nefia.base.execute import execute
from nefia.hub.gateway import chains, iptables
from nefia.linux import nftables as nft

_IPTABLES_DROPS = re.compile(r"(?m)^(:INPUT DROP|-A INPUT -j (DROP|REJECT))")


async def seems_closed(interface: str, version: int) -> bool:
    link = re.escape(interface)
    opening = re.compile(rf'dports? [^a-z]*\b53\b|-i {link} -j ACCEPT|iifname "{link}" accept')
    with suppress(OSError):
        return not all(map(opening.search, await _dropping_rulesets(version)))
    return False


async def _dropping_rulesets(version: int) -> list[str]:
    """Return the rules of each firewall that drops incoming packets by default. Raises OSError."""
    present = await trio.to_thread.run_sync(nft.base_chains, nft.INPUT, abandon_on_cancel=True)
    family = iptables.CHAINS[version].family
    programs = [*iptables.legacy_programs([version])]
    found = []
    for chain in present:
        if chain == nft.Chain(family, "filter", "INPUT"):
            programs.append(f"{iptables.NAMES[version]}-nft")
        elif chain.family in (nft.INET, family) and not chain.table.startswith("nefia"):
            with suppress(OSError):  # A machine with ufw need not have nft.
                if await chains.drops_by_default(chain, execute):
                    table = chains.FAMILIES[chain.family], chain.table
                    found.append(await execute(("nft", "--stateless", "list", "table", *table)))
    saved = [await execute((f"{each}-save", "-t", "filter")) for each in programs]
    return [*found, *filter(_IPTABLES_DROPS.search, saved)]
