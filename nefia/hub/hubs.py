"""Finds a node's tunnels and their peers, for the actions on peers, rules and invitations.

A `Tunnel` is the service, which knows the live traffic. Its `PeerDirectory` is a snapshot of its
peers, from the tunnel's WireGuard file and from the replicated state. A directory is slow to build,
so it is cached until the file or the state changes.
"""

import time
from collections.abc import Callable
from itertools import batched

import structlog
import trio
from attrs import evolve
from msgspec.structs import replace

from nefia.admin.actions.context import Context
from nefia.api.history import Happening
from nefia.api.hub.tunnels import Hub, Peer
from nefia.api.services import Traffic
from nefia.base.caller import caller_origin, describe_caller
from nefia.base.errors import InvalidArgument, NotFound, Overloaded, ServiceFailed
from nefia.base.text import format_address, format_second
from nefia.config.schema.portal import PortalConfig
from nefia.config.tunnel.references import competing_routes
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.link.endpoints import CONNECTED_SECONDS
from nefia.hub.link.forwarding import is_gateway
from nefia.hub.peers import peer_settings
from nefia.hub.peers.dns_names import single_addresses
from nefia.hub.peers.issued_files import IssuedFiles
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.hub.peers.peer_search import LEFT_OUT
from nefia.hub.peers.people_index import PeopleIndex
from nefia.hub.service import Tunnel, tunnels_among
from nefia.net.resolver import hosts_of
from nefia.node.node import Node
from nefia.services.tenure import TenureManager
from nefia.state.commands import RecordFiles
from nefia.state.records import IssuedFile, PeerState

THREAD_SECONDS = 10.0
FILES_AT_ONCE = 500
MAX_THREADS = 2


_log = structlog.get_logger()


class Hubs:
    """Looks up tunnels and peers, and records their changes in the history.

    All actions share one instance, and with it the cached directories and the limit on threads.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.node = context.node
        self.adding = trio.Lock()
        self.removing = trio.Lock()
        """Each change may go through all peers, so hundreds at once would delay heartbeats. One
        addition and one removal or rotation run at a time, and neither waits for the other."""
        self.changing_policy = trio.Lock()
        """One change of the access rules, or of a name in DNS that may follow them, runs at a time,
        from its checks to its commit."""
        self._threads = trio.CapacityLimiter(MAX_THREADS)
        self._directories: dict[str, PeerDirectory] = {}
        """The newest directory of each tunnel, by the tunnel's name."""
        self.people_index: PeopleIndex | None = None
        """The newest index, which the next `Roster` may share."""

    def tunnels(self) -> dict[str, Tunnel]:
        return tunnels_of(self.node)

    def tunnel(self, name: str) -> Tunnel:
        """Return the tunnel with this name, or else the only one."""
        tunnels = self.tunnels()
        if not tunnels:
            hint = "run nefia tunnel init, or add a wireguard service to nefia.yaml"
            raise NotFound(f"{self.node.node_id} has no tunnel", hint=hint)
        if not name and len(tunnels) == 1:
            [name] = tunnels
        if name not in tunnels:
            cause = f"there is no tunnel {name}" if name else "no tunnel was named"
            hint = "name one of them with --service"
            raise InvalidArgument(f"{cause}; the tunnels are {', '.join(tunnels)}", hint=hint)
        return tunnels[name]

    async def find(self, name: str) -> tuple[Tunnel, PeerDirectory]:
        tunnel = self.tunnel(name)
        name = tunnel.config.name
        file = FilePeers(await tunnel.file(), tunnel.overrides)
        last = self._directories.get(name)
        if last is not None and last.file.hub is file.hub and last.file.hooks is file.hooks:
            file = last.file
        registry = tunnel.store.registry()
        routes = competing_routes(file.hub, tunnel.config.interface, tunnel.store.configured())
        if (
            last is None
            or last.file is not file
            or (last.registry, last.service_routes) != (registry, routes)
        ):
            last = PeerDirectory(name, file, registry, routes)
            self._directories[name] = last
            if last.dns:  # `view` needs the names, and runs on the event loop.
                await self.in_thread(lambda: last.dns_names)
        for gone in self._directories.keys() - self.tunnels().keys():
            del self._directories[gone]
        return tunnel, last

    async def find_as_leader(self, name: str) -> tuple[Tunnel, PeerDirectory]:
        await self.node.replica.read()
        return await self.find(name)

    def member_ips(self) -> dict[str, str]:
        """Map the members' last addresses to their ids. One without any is unreachable anyway."""
        return {
            ip.partition("%")[0]: member.id
            for member in self.node.configuration.members
            for host in hosts_of([member.address])
            for ip in self.node.resolver.known(host)
        }

    async def other_directories(self, but: Tunnel, *, strict: bool) -> list[PeerDirectory]:
        """Unless `strict`, a file that cannot be read counts as it was last, or else as empty."""
        found = []
        for name in sorted(self.tunnels().keys() - {but.config.name}):
            try:
                found.append((await self.find(name))[1])
            except ServiceFailed:
                if strict:
                    raise
                empty = PeerDirectory(name, FilePeers(TunnelFile()), but.store.registry())
                found.append(self._directories.get(name, empty))
        return found

    async def in_thread[T](self, work: Callable[[], T]) -> T:
        clock = self.node.history.clock
        with clock.deadline_scope(clock.now() + THREAD_SECONDS):
            return await trio.to_thread.run_sync(
                work, abandon_on_cancel=True, limiter=self._threads
            )
        raise Overloaded(
            f"looking up the peers took more than {THREAD_SECONDS:g} s",
            hint="check the machine's load",
        )

    def view(self, tunnel: Tunnel, peer: KnownPeer) -> Peer:
        shown = peer.shown(
            self.heard(tunnel, peer.name, peer.public_key), self.node.wall_offset_ms()
        )
        if directory := self._directories.get(tunnel.config.name):
            shown.outdated = self.files(tunnel, directory).outdated(peer)
            is_admitted = peer.state is PeerState.ACTIVE and not tunnel.is_left_out(peer.public_key)
            if is_admitted and (names := directory.dns_names):
                shown.dns_name = names.of_device(peer.name, single_addresses(peer.allowed_ips))
        if tunnel.is_up:
            now = self.node.history.clock.now()
            shown.alternates_between = tunnel.shared_files.endpoints(peer.public_key, now)
        return replace(shown, state=LEFT_OUT) if tunnel.is_left_out(peer.public_key) else shown

    def files(self, tunnel: Tunnel, directory: PeerDirectory) -> IssuedFiles:
        return files_of(self.node, tunnel, directory)

    async def record_files(
        self,
        tunnel: Tunnel,
        directory: PeerDirectory,
        *keys: str,
        again: bool = False,
        is_new: bool = False,
    ) -> None:
        """Record that these peers' files have the present settings. No `keys` means all peers.

        The record later tells whether a file is outdated. Call this after a peer has got a new key.
        Also call it before a change of settings, since the peers that an older version has added
        have no record yet.

        An existing record is replaced only with `again`. `is_new` says that the caller has just
        added these keys, and so is their origin.
        """
        now = evolve(directory, registry=tunnel.store.registry())
        files = self.files(tunnel, now)
        origin = caller_origin(self.node.node_id) if is_new else ""
        new = await self.in_thread(lambda: files.unknown(keys or now.records, origin, again=again))
        for some in batched(new, FILES_AT_ONCE):
            await self.node.replica.change(RecordFiles(some))

    def heard(self, tunnel: Tunnel, name: str, key: str) -> Traffic:
        """Return the peer's traffic and last handshake, which may be with an earlier hub."""
        status = tunnel.peer_status.get(key) if tunnel.is_up else None
        heard = status.traffic(name) if status else Traffic(name=name, public_key=key)
        sightings = self.node.machine.tunnels.sightings.records
        last = sightings.get((tunnel.config.name, key))
        if heard.latest_handshake or last is None:
            return heard
        handshake = format_second(last.handshake)
        return replace(heard, endpoint=last.endpoint, latest_handshake=handshake)

    def traffic_since(self, tunnel: Tunnel) -> str | None:
        """Return when the counters of the peers began. Each start of the hub resets them."""
        if not tunnel.is_up:
            return None
        return format_second(int(time.time() - (self.node.history.clock.now() - tunnel.started_at)))

    def now(self) -> int:
        """Return the present cluster time. The state's own time stands still between changes."""
        return self.node.replica.cluster_ms(self.node.history.clock.now())

    async def sync_all(self) -> bool:
        """Bring all hubs up to date, since several may have a key. Return False if one is not."""
        done = [await tunnel.sync_peers() for tunnel in self.tunnels().values()]
        return all(done)

    async def record(self, what: Happening) -> None:
        self.log(what)
        await self.node.history.record(what)

    def log(self, what: Happening) -> None:
        _log.info("tunnel_changed", what=str(what), by=describe_caller("this node"))


def tunnels_of(node: Node) -> dict[str, Tunnel]:
    services = node.services
    supervised = services.supervisor.all if isinstance(services, TenureManager) else []
    return tunnels_among(each.service for each in supervised)


def is_connected(tunnel: Tunnel, key: str) -> bool:
    heard = tunnel.peer_status.get(key) if tunnel.is_up else None
    return heard is not None and heard.latest_handshake > time.time() - CONNECTED_SECONDS


def connected_keys(tunnel: Tunnel) -> set[str]:
    """Call it in a thread, since it goes through all peers."""
    since = time.time() - CONNECTED_SECONDS
    heard = tunnel.peer_status if tunnel.is_up else {}
    return {key for key, each in heard.items() if each.latest_handshake > since}


def files_of(node: Node, tunnel: Tunnel, directory: PeerDirectory) -> IssuedFiles:
    records = node.machine.tunnels.of(IssuedFile).records
    return IssuedFiles(directory, _endpoint_of(tunnel, directory), records)


def _endpoint_of(tunnel: Tunnel, directory: PeerDirectory) -> str | None:
    sources = tunnel.config.sources
    port = directory.hub.listen_port
    virtual = format_address(sources[0], port) if sources and port else None
    return tunnel.config.endpoint or virtual


def hub_of(tunnel: Tunnel, directory: PeerDirectory) -> Hub:
    defaults = peer_settings.shown_defaults(directory.defaults)
    portals = (each for each in tunnel.store.configured() if isinstance(each, PortalConfig))
    return Hub(
        service=directory.service,
        public_key=directory.public_key,
        endpoint=_endpoint_of(tunnel, directory),
        networks=[*dict.fromkeys(str(each.network) for each in directory.hub.addresses)],
        defaults=defaults,
        mtu=directory.hub.mtu or tunnel.client_mtu,
        up=tunnel.is_up,
        gateway=tunnel.config.gateway or is_gateway(directory.hub),
        sources=tuple(tunnel.config.sources),
        portal_host=next((p.host for p in portals if p.tunnel in ("", directory.service)), None),
        group_dns=directory.group_dns,
    )
