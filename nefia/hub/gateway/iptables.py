"""Admits a tunnel in iptables' chain FORWARD, whose policy ufw and Docker set to DROP.

The rules come last, just before the chain would drop a packet by default. So `ufw route deny` and
the rules in DOCKER-USER still apply to the peers.

iptables-legacy has a lock, even for listing, and ufw fails if it finds that taken. So the rules are
read by iptables-save, which takes none, and are not changed while another program changes them.
"""

import re
import shutil
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from attrs import frozen

from nefia.base.execute import Execute
from nefia.linux.nftables import Chain

CHAINS = {4: Chain(2, "filter", "FORWARD"), 6: Chain(10, "filter", "FORWARD")}
"""Where iptables-nft keeps the chain."""
_LEGACY_TABLES = {4: Path("/proc/net/ip_tables_names"), 6: Path("/proc/net/ip6_tables_names")}
NAMES = {4: "iptables", 6: "ip6tables"}
_CHANGING = re.compile(r"(?m)^#.*| \[\d+:\d+\]$")
"""The dates and counters in what iptables-save prints."""
MAX_PAUSES = 10
_FOREIGN = "incompatible"
_OURS = "-m comment --comment nefia-gateway -j ACCEPT"
_DEFAULT = re.compile(
    r"(-m comment --comment (\S+|\".*\") )?-j (DROP|REJECT\b.*|ufw6?-after-logging-forward)"
)
"""A rule that drops all remaining packets, or ufw's rule that logs them before the drop."""


Pause: TypeAlias = Callable[[], Awaitable[None]]


@frozen
class Default:
    """What FORWARD does with a packet that no rule accepts."""

    drops: bool
    has_docker: bool
    """Docker has put its rules into the chain."""


@frozen
class Iptables:
    """One program, such as ip6tables-legacy. Its methods raise OSError."""

    program: str
    run: Execute

    async def admit(self, interface: str, pause: Pause | None = None) -> None:
        """Put the tunnel's rules in their place, unless the chain accepts by default.

        iptables-legacy is changed only after a `pause` in which its rules have stayed the same.
        """
        listing = await self._list()
        for _ in range(MAX_PAUSES):
            changes = _changes(interface, listing)
            if changes and pause and self._is_legacy:
                await pause()
                before_pause = listing
                listing = await self._list()
                if listing != before_pause:
                    continue
            for change in changes:
                await self._run(*change.split())
            return

    async def withdraw(self, interface: str) -> None:
        _, rules = _forward(await self._list())
        for rule in [each for each in rules if each in _rules_of(interface)]:
            await self._run("-D", "FORWARD", *rule.split())

    async def default(self) -> Default:
        policy, rules = _forward(await self._list())
        return Default(
            drops=policy == "DROP" or any(map(_DEFAULT.fullmatch, rules)),
            has_docker="-j DOCKER-USER" in rules,
        )

    def command(self, interface: str) -> str:
        """Return what admits the tunnel ahead of all other rules."""
        rules = (rule.replace(_OURS, "-j ACCEPT") for rule in _rules_of(interface))
        return "; ".join(f"{self.program} -I FORWARD {rule}" for rule in rules)

    @property
    def _is_legacy(self) -> bool:
        return not self.program.endswith("-nft")

    async def _list(self) -> list[str]:
        if not self._is_legacy:
            return (await self._run("-S", "FORWARD")).splitlines()
        saved = await self.run((f"{self.program}-save", "-t", "filter"), "")
        return _CHANGING.sub("", saved).splitlines()

    async def _run(self, *arguments: str) -> str:
        return await self.run((self.program, "-w", *arguments), "")


def is_foreign(error: OSError) -> bool:
    """Tell whether iptables-nft has refused a chain that was written with nft."""
    return _FOREIGN in str(error)


def nft_programs(
    versions: Collection[int], chains: Collection[Chain]
) -> Iterator[tuple[str, Chain]]:
    """Yield each installed iptables-nft whose chain exists, with that chain."""
    for version in sorted(versions):
        if CHAINS[version] in chains and shutil.which(program := f"{NAMES[version]}-nft"):
            yield program, CHAINS[version]


def has_legacy_table(version: int, name: str) -> bool:
    """Tell whether iptables-legacy has loaded this table. Running that program would load it."""
    with suppress(OSError):
        return name in _LEGACY_TABLES[version].read_text().split()
    return False


def legacy_programs(versions: Collection[int]) -> Iterator[str]:
    """Yield each installed iptables-legacy whose table of filters is loaded."""
    for version in sorted(versions):
        if has_legacy_table(version, "filter"):
            names = (f"{NAMES[version]}-legacy", NAMES[version])
            yield from [*filter(shutil.which, names)][:1]


def _changes(interface: str, listing: list[str]) -> list[str]:
    """Return the arguments of each call that it takes to put the tunnel's rules in their place."""
    policy, rules = _forward(listing)
    ours = _rules_of(interface)
    end = next((at for at, rule in enumerate(rules) if _DEFAULT.fullmatch(rule)), len(rules))
    is_needed = policy == "DROP" or end < len(rules)
    # The rules of other gateways may be in between.
    last = max([at + 1 for at in range(end) if not rules[at].endswith(_OURS)], default=0)
    if is_needed and {*ours} <= {*rules[last:end]}:
        return []
    place = 1 + len([rule for rule in rules[:end] if rule not in ours])
    deletions = [f"-D FORWARD {rule}" for rule in rules if rule in ours]
    return deletions + [f"-I FORWARD {place} {rule}" for rule in ours if is_needed]


def _forward(listing: list[str]) -> tuple[str, list[str]]:
    """Return the policy and the rules of FORWARD."""
    policies = [it.split()[-1] for it in listing if it.startswith(("-P FORWARD ", ":FORWARD "))]
    if not policies:  # Some versions print a comment, and succeed.
        raise OSError(f"the chain FORWARD is {_FOREIGN} with iptables")
    start = "-A FORWARD "
    return policies[0], [it.removeprefix(start) for it in listing if it.startswith(start)]


def _rules_of(interface: str) -> tuple[str, str]:
    """Return the rules as `iptables -S` prints them."""
    replies = "-m conntrack --ctstate RELATED,ESTABLISHED"
    return f"-i {interface} {_OURS}", f"-o {interface} {replies} {_OURS}"
