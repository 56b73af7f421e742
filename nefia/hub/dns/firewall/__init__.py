"""Looks whether this machine's firewall would drop the devices' queries. nefia opens no port.

A standby has no tunnel through which to try that. So this follows a query through each chain of the
input hook, as the kernel would. If the outcome depends on a rule that it cannot read, it says so.

`path` does the walk. `nftables` and `iptables` tell what each of their rules does to the query.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeAlias

import trio

from nefia.base.execute import execute
from nefia.hub.dns.firewall import iptables, nftables
from nefia.hub.dns.firewall.path import Passage, Query
from nefia.hub.gateway import iptables as programs
from nefia.hub.gateway.chains import FAMILIES
from nefia.linux import nftables as nft

Judge: TypeAlias = Callable[[Query], Passage]


async def passages(queries: Sequence[Query]) -> list[Passage]:
    """Return what becomes of each of these queries, which have the same IP version."""
    try:
        judges = await _judges(queries[0].address.version)
    except OSError:
        return [Passage.UNKNOWN for _ in queries]

    def judge() -> list[Passage]:
        # Each chain sees the packet, whatever the others have accepted.
        return [max((it(query) for it in judges), default=Passage.OPEN) for query in queries]

    return await trio.to_thread.run_sync(judge, abandon_on_cancel=True)


async def _judges(version: int) -> list[Judge]:
    """Return one for each input chain of another program. Raises OSError."""
    legacy = programs.legacy_programs([version])
    saved = [await execute((f"{each}-save", "-t", "filter")) for each in legacy]
    found: list[Judge] = [partial(iptables.passage, each) for each in saved]
    present = []
    with suppress(OSError):  # The kernel has no nftables.
        present = await trio.to_thread.run_sync(nft.base_chains, nft.INPUT, abandon_on_cancel=True)
    for chain in present:
        is_for_version = chain.family in (nft.INET, programs.CHAINS[version].family)
        if is_for_version and not chain.table.startswith("nefia"):
            found.append(await _judge_of(chain, version))
    return found


async def _judge_of(chain: nft.Chain, version: int) -> Judge:
    """nft cannot show all rules of iptables-nft, and a machine with ufw need not have nft."""
    with suppress(OSError):
        if chain.name == iptables.INPUT and chain.family != nft.INET:
            saved = await execute((f"{programs.NAMES[version]}-nft-save", "-t", chain.table))
            if iptables.has_input(saved):
                return partial(iptables.passage, saved)
    with suppress(OSError):
        listing = await execute(
            ("nft", "--json", "list", "table", FAMILIES[chain.family], chain.table)
        )
        return partial(nftables.passage, listing, chain.name)
    return lambda _: Passage.UNKNOWN
