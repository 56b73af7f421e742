"""One pass over the machine's firewalls, which admits a tunnel or withdraws it.

A forwarded packet has to pass every firewall. nefia adds its own rules to iptables and firewalld.
It does not change other nftables chains, but reports each as an `Obstacle`, with the command that
would open it.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress

from attrs import define, field, frozen

from nefia.base.container import is_container
from nefia.base.execute import Execute
from nefia.hub.gateway import chains, firewalld, iptables
from nefia.hub.gateway.firewalld import Firewalld
from nefia.hub.gateway.iptables import Default, Iptables
from nefia.linux.nftables import INET, Chain


@frozen
class Obstacle:
    """A firewall that may drop the tunnel's packets."""

    firewall: str
    command: str
    """What makes it admit them."""
    error: str = ""
    """Why nefia could not do that."""


@define
class Findings:
    closed: list[Obstacle] = field(factory=list)
    """The firewalls that drop the packets, or that nefia has failed to change."""
    suspects: list[Obstacle] = field(factory=list)
    """The others, with the most likely one first, in case packets do not pass."""
    has_foreign: bool = False
    """The packets also have to pass a chain or a zone in which nefia has not admitted them."""


async def admit(
    interface: str,
    versions: Collection[int],
    present: Collection[Chain],
    run: Execute,
    pause: iptables.Pause | None = None,
) -> Findings:
    """Admit the tunnel wherever nefia can. `present` are nftables' forward chains."""
    found = Findings()
    families = {INET, *(iptables.CHAINS[version].family for version in versions)}
    others = [each for each in present if each.family in families and each != firewalld.CHAIN]
    for program, chain in _iptables(versions, present).items():
        tool = Iptables(program, run)
        try:
            await tool.admit(interface, pause)
        except OSError as error:
            # A chain that iptables-nft cannot read is one of the operator's own ruleset.
            if not iptables.is_foreign(error):
                found.closed.append(Obstacle(program, tool.command(interface), str(error)))
        else:
            found.suspects.append(Obstacle(program, tool.command(interface)))
            others = [each for each in others if each != chain]
    if firewalld.CHAIN in present:
        await _admit_to_firewalld(interface, run, found)
    for chain in others:
        obstacle = Obstacle(chains.described(chain), chains.command(chain, interface))
        found.suspects.insert(0, obstacle)
        found.has_foreign = True
        with suppress(OSError):  # Without nft, only the counters can tell.
            if await chains.drops(chain, interface, run):
                found.closed.append(obstacle)
    return found


async def would_drop(interface: str, present: Collection[Chain], run: Execute) -> list[Obstacle]:
    """Return the chains that `admit` would find closed to IPv4. Changes nothing. Raises OSError."""
    families = (INET, iptables.CHAINS[4].family)
    admitting = (firewalld.CHAIN, *_iptables([4], present).values())
    others = [each for each in present if each.family in families and each not in admitting]
    return [
        Obstacle(chains.described(each), chains.command(each, interface))
        for each in others
        if await chains.drops(each, interface, run)
    ]


async def _admit_to_firewalld(interface: str, run: Execute, found: Findings) -> None:
    if is_container():
        # firewalld cannot be asked from there, so only the gateway's counters can tell.
        found.suspects.insert(0, Obstacle("firewalld", firewalld.command(interface)))
        found.has_foreign = True
        return
    try:
        zone = await Firewalld(run).admit(interface)
    except OSError as error:
        found.closed.append(Obstacle("firewalld", firewalld.command(interface), str(error)))
    else:
        if zone:
            command = firewalld.leave_command(interface, zone)
            found.suspects.insert(0, Obstacle(f"firewalld's zone {zone}", command))
            found.has_foreign = True


async def withdraw(interface: str, present: Collection[Chain], run: Execute) -> list[str]:
    """Remove what `admit` has added, and return the errors."""
    tools: list[Iptables | Firewalld] = [Iptables(it, run) for it in _iptables((4, 6), present)]
    if firewalld.CHAIN in present and not is_container():
        tools.append(Firewalld(run))
    errors = []
    for tool in tools:
        try:
            await tool.withdraw(interface)
        except OSError as error:
            if not iptables.is_foreign(error):
                errors.append(str(error))
    return errors


async def default_of(version: int, present: Collection[Chain], run: Execute) -> Default:
    """Return what all firewalls together do with a packet that no rule accepts.

    Raises OSError if one of them cannot be read.
    """
    if firewalld.CHAIN in present:
        return Default(drops=True, has_docker=False)
    families = (INET, iptables.CHAINS[version].family)
    others = [each for each in present if each.family in families]
    found = []
    for program, chain in _iptables([version], present).items():
        try:
            found.append(await Iptables(program, run).default())
        except OSError as error:
            if not iptables.is_foreign(error):
                raise
        else:
            others = [each for each in others if each != chain]
    drops = [each.drops for each in found]
    drops += [await chains.drops_by_default(each, run) for each in others]
    return Default(drops=any(drops), has_docker=any(each.has_docker for each in found))


def _iptables(versions: Collection[int], present: Collection[Chain]) -> Mapping[str, Chain | None]:
    legacy = dict.fromkeys(iptables.legacy_programs(versions))
    return dict(iptables.nft_programs(versions, present)) | legacy
