"""Says what the access rules do to a connection, and which rule would let it through.

Call it in a thread, since it may go through all peers.
"""

import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from ipaddress import ip_address, ip_network
from itertools import islice

from attrs import field, frozen

from nefia.api.hub import access as api
from nefia.api.hub.access_answers import Advice
from nefia.api.hub.access_entries import RuleEntry
from nefia.api.hub.people import LOST
from nefia.api.hub.probes import MAX_NAMED_DEVICES
from nefia.api.hub.tunnels import Hub
from nefia.config.tunnel.client_file import ClientFile
from nefia.config.tunnel.client_routes import is_within
from nefia.hub.access import verdict
from nefia.hub.access.member_ports import MemberPorts, is_member_port
from nefia.hub.access.targets import DNS_PORT
from nefia.hub.peers.issued_files import IssuedFiles
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.linux.netlink import named_addresses
from nefia.state.records import ClientSettings, PeerState, TunnelAccess
from nefia.state.tunnels.validation import Span, is_host, span_of

DNS_PORTS = f"{DNS_PORT}/udp", f"{DNS_PORT}/tcp"
MAX_WARNINGS = 20


@frozen
class Reach:
    """The rules of one tunnel, as they apply on this node."""

    directory: PeerDirectory
    hub: Hub
    _access: TunnelAccess | None = field()
    """By default the rules that are in force."""
    files: IssuedFiles | None = field(default=None, kw_only=True)
    """The files that the devices have. With None, only the files they would get next are judged."""

    @_access.default
    def _stored(self) -> TunnelAccess | None:
        return self.directory.registry.access.get(self.directory.service)

    def is_nothing(self, group: str) -> bool:
        """Tell whether the group reaches nothing at all."""
        return self._access is not None and not self._access.rules_of(group)

    def allows(self, group: str, address: str, ports: str) -> bool:
        if self._access is None:
            return True
        return verdict.allows(self._access, group, self._host(address), ports)

    def closes_member_port(self, group: str, address: str, ports: str, used: MemberPorts) -> bool:
        """Tell whether this is one of the ports that the members use, and no rule names it."""
        protocol, first, last = api.parse_ports(ports)
        if protocol not in ("tcp", "udp") or first != last:
            return False
        host = self._host(address)
        if not is_member_port(used, address, first, is_hub=host.is_hub):
            return False
        return self._access is None or not verdict.names_port(self._access, group, host, ports)

    def _host(self, address: str) -> verdict.Host:
        ip = ip_address(address)
        return verdict.Host(
            ip=ip,
            is_hub=str(ip) in self.hub_addresses,
            is_in_tunnel=is_within(address, self.hub.networks),
            peer_group=self._group_by_address.get(span_of(str(ip_network(ip.packed)))),
        )

    def remedy(self, group: str, address: str, *ports: str) -> str:
        """Return a sentence on how to open an address that the rules drop."""
        return self._advice("", group, address, *ports).remedy

    def _advice(self, text: str, group: str, address: str, *ports: str) -> Advice:
        assert self._access is not None
        ruled = group or api.named_group(self._access.default)
        service = ["--service", self.directory.service]
        if ruled in ("", LOST):
            command = shlex.join(["nefia", "tunnel", "set", "DEVICE", "--group", "GROUP", *service])
            remedy = f"A device needs a group whose rules allow it: {command}"
            return Advice(text, remedy, needs_group=True)
        options = [word for each in ports for word in ("--port", each)]
        names = ["--", ruled] if ruled.startswith("-") else [ruled]
        words = [*options, *service, *names, address]
        remedy = f"To allow it, run: {shlex.join(['nefia', 'tunnel', 'access', 'allow', *words])}"
        return Advice(text, remedy, RuleEntry(ruled, (address,), ports).rules)

    def name_servers_in_use(self, peer: KnownPeer) -> tuple[str, ...] | None:
        """Return the name servers in the file that the peer has, or None if they are not known."""
        return self.files.name_servers(peer) if self.files else None

    def dropped_name_servers(self, peers: Iterable[KnownPeer]) -> Iterator[str]:
        return map(str, islice(self.name_server_advice(peers), MAX_WARNINGS))

    def name_server_advice(self, peers: Iterable[KnownPeer]) -> Iterator[Advice]:
        """Warn of each name server that these peers' files name in vain, or their next ones."""
        if self._access is None:
            return
        alike = defaultdict(list)
        for peer in peers:
            if peer.state is PeerState.ACTIVE:
                alike[peer.group, peer.client, self.name_servers_in_use(peer)].append(peer.name)
        affected: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
        for (group, client, in_use), names in alike.items():
            present = ClientFile.of(self.hub, ClientSettings(dns=in_use or ()), client)
            for server in self._dropped_servers(group, present):
                affected["file", group, server] += names
            for server in self._dropped_servers(
                group, ClientFile.of(self.hub, client, group=group)
            ):
                if server not in present.dns:
                    affected["next file", group, server] += names
        for (noun, group, server), names in sorted(affected.items()):
            yield self._warning(group, server, _files_of(noun, names))

    def groups_without_hub_dns(self) -> Iterator[str]:
        """Yield the groups that have rules, but may not ask the hub's own name server.

        A group is closed on purpose if it does without, or if no file of its devices needs the hub.
        """
        dns = self.directory.dns
        if dns is None or self._access is None:
            return
        devices = self.directory.census.active
        asking = {
            it.group for it in devices if it.client.dns is None or dns.address in it.client.dns
        }
        on_purpose = ({each.group for each in devices} - asking).union(dns.without)
        for group in sorted(self._access.groups - on_purpose):
            is_open = all(self.allows(group, dns.address, each) for each in DNS_PORTS)
            if not is_open and not self.is_nothing(group):
                yield group

    def closed_hub_dns(self) -> Iterator[Advice]:
        """Warn of the `groups_without_hub_dns` that `dropped_name_servers` does not report."""
        dns = self.directory.dns
        if dns is None:
            return
        with_devices = {each.group for each in self.directory.census.active}
        for group in self.groups_without_hub_dns():
            if self.allows(group, dns.address, DNS_PORTS[0]):
                text = f"The group {group} gets no large DNS answers, which need TCP."
                yield self._advice(text, group, dns.address, DNS_PORTS[1])
            elif group not in with_devices:
                yield self._warning(group, dns.address, "New files name")

    def dropped_for_new_device(self, group: str, file: ClientFile) -> Iterator[str]:
        """Like `dropped_name_servers`, for a file that is about to be handed out."""
        for server in self._dropped_servers(group, file):
            yield str(self._warning(group, server, "The file names"))

    def _dropped_servers(self, group: str, file: ClientFile) -> Iterator[str]:
        """A group that reaches nothing at all has its own warning, or is meant only as a target."""
        if self.is_nothing(group):
            return
        for server in file.tunnelled_name_servers():
            if not self.allows(group, server, DNS_PORTS[0]):
                yield server

    def _warning(self, group: str, server: str, subject: str) -> Advice:
        whom = f"the group {group}" if group else "devices without a group"
        text = (
            f"{subject} the name server {server}, which the access rules drop for {whom}. "
            "Even public names may then fail."
        )
        return self._advice(text, group, server, *DNS_PORTS)

    @cached_property
    def hub_addresses(self) -> set[str]:
        found = {*self.hub.sources, *(str(each.ip) for each in self.directory.hub.addresses)}
        with suppress(OSError):
            found |= {str(address.ip) for _, _, address in named_addresses()}
        return found

    @cached_property
    def _group_by_address(self) -> dict[Span, str]:
        """The single addresses of the active peers. No rule takes a peer's network for the peer."""
        active = (each for each in self.directory.peers if each.state is PeerState.ACTIVE)
        return {span_of(ip): it.group for it in active for ip in it.allowed_ips if is_host(ip)}


def _files_of(noun: str, names: list[str]) -> str:
    if len(names) == 1:
        return f"The {noun} of {names[0]} names"
    shown = ", ".join(sorted(names)[:MAX_NAMED_DEVICES])
    more = len(names) - MAX_NAMED_DEVICES
    if more > 0:
        shown += f" and {more} more"
    return f"The {noun}s of {shown} name"
