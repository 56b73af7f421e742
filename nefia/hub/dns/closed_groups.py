"""Finds the devices whose files name the hub, although the access rules keep them from its DNS.

`nefia tunnel dns on --allow staff` adds a rule for port 53. At night, a playbook applies its own
file of rules, which lacks that rule. No device of the staff then resolves a name.

A group that was closed before nefia watched for this may be closed on purpose. It is *excused*, and
only gets a notice, until it is opened for the first time.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

import trio
from attrs import frozen

from nefia.api.remarks import Remark
from nefia.api.remarks.dns import DnsDenied, GroupWithoutDns
from nefia.base.clock import tick
from nefia.base.errors import NefiaError
from nefia.hub.dns.memory import DnsMemory, digest_of
from nefia.hub.hubs import files_of, hub_of
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.hub.peers.reach import DNS_PORTS, MAX_WARNINGS, Reach
from nefia.hub.service import Tunnel
from nefia.node.node import Node
from nefia.state.records import IssuedFile

LOOK_SECONDS = 3.0


@frozen
class Closed:
    """The groups that may not ask the hub. "" stands for the devices without a group."""

    address: str
    with_rules: frozenset[str]
    """Those that reach something else. A group that reaches nothing is shut out on purpose."""
    devices: Counter[str]
    """For each closed group, how many of its admitted devices have a file that names the hub."""


def find_closed(reach: Reach) -> Closed:
    """Call it in a thread, since it goes through all peers."""
    directory = reach.directory
    access = directory.registry.access.get(directory.service)
    if access is None or directory.dns is None:
        return Closed("", frozenset(), Counter())
    address = directory.dns.address
    own = {str(each.ip) for each in directory.hub.addresses}
    files = Counter(
        (peer.group, tuple(ip for ip in reach.name_servers_in_use(peer) or () if ip in own))
        for peer in directory.census.active
    )
    devices: Counter[str] = Counter()
    for (group, named), count in files.items():
        if named and not any(reach.allows(group, each, DNS_PORTS[0]) for each in named):
            devices[group] += count
    closed = {it for it in ("", *access.groups) if not reach.allows(it, address, DNS_PORTS[0])}
    with_rules = (each for each in closed.union(devices) if not reach.is_nothing(each))
    return Closed(address, frozenset(with_rules), devices)


class ClosedGroups:
    """Watches one tunnel on the leader."""

    def __init__(self, node: Node, tunnel: Tunnel, memory: DnsMemory) -> None:
        self._node = node
        self._tunnel = tunnel
        self._memory = memory
        self.remarks: list[Remark] = []

    async def run(self) -> None:
        self.remarks = []
        seen: tuple[object, ...] = (None, None, None)
        while True:
            hub, _ = self._tunnel.in_force
            registry = self._tunnel.store.registry()
            files = self._node.machine.tunnels.of(IssuedFile).records
            if hub is not seen[0] or files is not seen[1] or registry != seen[2]:
                file = FilePeers(hub, self._tunnel.overrides)
                with suppress(NefiaError):  # The next round tries again.
                    await self.look(PeerDirectory(self._tunnel.config.name, file, registry))
                    seen = hub, files, registry
            await tick(self._node.history.clock, LOOK_SECONDS)

    async def look(self, directory: PeerDirectory) -> None:
        """Raises NefiaError if the excused groups cannot be stored."""
        files = files_of(self._node, self._tunnel, directory)
        closed = await trio.to_thread.run_sync(
            lambda: find_closed(Reach(directory, hub_of(self._tunnel, directory), files=files)),
            abandon_on_cancel=True,
        )
        before = self._memory.excused
        excused = {it for it in closed.with_rules if before is None or digest_of(it) in before}
        self.remarks = [*_remarks(directory.service, closed, excused)]
        await self._memory.store_excused(excused)


def _remarks(service: str, closed: Closed, excused: set[str]) -> Iterator[Remark]:
    denied = closed.with_rules - excused
    groups = sorted(closed.devices, key=lambda group: (group not in denied, group))
    for group in groups[:MAX_WARNINGS]:
        kind = DnsDenied if group in denied else GroupWithoutDns
        yield kind(service, group, closed.devices[group], closed.address)
