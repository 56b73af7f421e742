"""Keeps each running tunnel's table, reads it every few seconds, and makes the warnings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from functools import partial

import trio
from attrs import frozen

from nefia.api.remarks import Remark
from nefia.api.remarks import answers as shown
from nefia.base.clock import NodeClock, tick
from nefia.base.text import listed
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.guard.linux import nftables as nft
from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink, packed, unpacked
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.answers import causes, silence
from nefia.hub.answers.destinations import Destination, Kind, destinations_of
from nefia.hub.answers.devices import Devices
from nefia.hub.answers.link_counter import packets_of
from nefia.hub.answers.outer_packets import LostData, LostHandshakes
from nefia.hub.answers.silence import Silence, Verdict
from nefia.hub.answers.table import AnswerTable, Question, Watched
from nefia.hub.link.device import PeerStatus, link_exists
from nefia.hub.link.route_lookup import way_to
from nefia.hub.peers.admission import Admission, PeerRegistry
from nefia.hub.service import Tunnel

POLL_SECONDS = 3.0
"""The same as other periodic tasks have, so that an idle daemon wakes no more often."""
SHUTDOWN_SECONDS = 3.0
MAX_REMARKS = 8
"""The most destinations of one tunnel that status names."""
THRESHOLDS = {
    Kind.NAME_SERVER: silence.OF_NAME_SERVER,
    Kind.PEERS: silence.OF_NETWORK,
    Kind.NETWORK: silence.OF_NETWORK,
    Kind.TCP: silence.OF_TCP,
}
PUBLIC_IPV6 = packed("2001:db8::1")
"""Only a default route leads to this address. Nothing is sent to it."""


@frozen
class Hub:
    """What a look needs to know of a running tunnel. A thread may read it."""

    config: WireguardConfig
    file: TunnelFile
    registry: PeerRegistry
    admission: Admission
    peers: Mapping[str, PeerStatus]
    member_ports: MemberPorts
    probes: frozenset[bytes] = frozenset()
    """The addresses of the tests that are running."""


class Watch:
    """The results of one run of a tunnel. Only one thread may use it at a time."""

    def __init__(self, table: AnswerTable) -> None:
        self._table = table
        self._watched: Watched | None = None
        """What the table was made for."""
        self._made_from: object = None
        """What `_watched` was worked out from, which goes through all devices' settings."""
        self._speaks_for: dict[Destination, list[Destination]] = {}
        """For each destination that has answered, those for which its answers count."""
        self._admission: Admission | None = None
        self._devices = Devices({}, None)
        self._probes: frozenset[bytes] = frozenset()
        """The addresses that the table leaves out. Only a look finds that a test has ended."""
        self._generation = 0
        self._question_count = 0
        self._outer_count = 0
        self._answer_counts: dict[Destination, int] = {}
        self._sent = 0
        """The packets that the link had sent just before those counts were read."""
        self._is_lost_on_link = False
        self._silences: dict[Destination, Silence] = {}
        self.handshakes = LostHandshakes()
        self._data = LostData()
        self._has_routed_ipv6 = False
        self._examples: dict[Destination, tuple[bytes, bytes]] = {}
        """The source and the host of a question to each silent destination."""

    def is_idle(self, admission: Admission) -> bool:
        """Tell whether a look would find nothing. It never blocks. Raises OSError."""
        silences = (self.handshakes.silence, self._data.silence, *self._silences.values())
        if self._probes or any(each.attempts for each in silences):
            return False
        if admission is not self._admission or nft.generation() != self._generation:
            return False
        counts = self._table.question_count(), self._table.outer_count()
        return counts == (self._question_count, self._outer_count)

    def look(self, hub: Hub, clock: Callable[[], float]) -> list[Remark]:
        """Read the table, and restore it if necessary. Blocks. Raises OSError."""
        self._follow_peers(hub.admission, clock())
        generation = nft.generation()
        is_intact = self._watched is not None and (
            generation == self._generation or self._table.is_intact()
        )
        if is_intact:
            self._read_questions(hub, clock)
            self._read_outer_packets(hub, clock)
        wanted = self._wanted(hub)
        if wanted != self._watched or not is_intact:
            self._make(wanted)
        self.leave_out(hub.probes)
        self._generation = generation
        return [*self._remarks(hub, clock())]

    def leave_out(self, probes: frozenset[bytes]) -> None:
        """Count neither the questions nor the answers of these addresses. Raises OSError."""
        if probes != self._probes:
            self._table.leave_out(probes)
            self._probes = probes

    def _follow_peers(self, admission: Admission, now: float) -> None:
        if admission is self._admission:
            return
        before = self._admission and self._admission.restriction
        after = admission.restriction
        if (before and before.access) != (after and after.access):
            for each in self._silences.values():
                each.answered(now)  # The old questions were asked under other rules.
        self._devices = Devices(admission.peers, after)
        self._admission = admission

    def _wanted(self, hub: Hub) -> Watched:
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            addresses = [each for _, each in netlink.addresses()]
            self._has_routed_ipv6 |= way_to(netlink, PUBLIC_IPV6) is not None
        own = [each for each in addresses if not (each.ip.is_loopback or each.ip.is_link_local)]
        made_from = hub.registry, hub.file, own, self._has_routed_ipv6
        if self._watched is not None and made_from == self._made_from:
            return self._watched
        self._made_from = made_from
        name, registry = hub.config.name, hub.registry
        clients = [each.client for each in registry.defaults.values() if each.service == name]
        clients += (each.client for each in registry.profiles.values() if each.service == name)
        destinations = destinations_of(
            clients,
            tunnel=[each.network for each in hub.file.addresses if each.network.prefixlen],
            own=own,
            has_unknown_clients=bool(hub.file.peers) or not any(it.routes for it in clients),
            routes_ipv6=self._has_routed_ipv6,
        )
        ips = frozenset(each.ip.packed for each in own)
        return Watched(destinations, ips, hub.file.listen_port or 0)

    def _make(self, wanted: Watched) -> None:
        """The silences stay, since a firewall's reload may be the very cause of an outage."""
        self._watched = None
        self._table.make(wanted)
        self._watched = wanted
        self._probes = frozenset()
        self._question_count = 0
        self._outer_count = 0
        self._answer_counts = {}
        self._speaks_for = {}
        kept = self._silences.keys() & set(wanted.judged)
        self._silences = {each: self._silences[each] for each in kept}

    def _read_outer_packets(self, hub: Hub, clock: Callable[[], float]) -> None:
        self._outer_count = self._table.outer_count()
        self.handshakes.note([*self._table.calls()], hub.peers, clock())
        data = [*self._table.data()]
        received = packets_of(hub.config.interface).received
        self._data.note(data, hub.peers, received, clock(), has_probes=bool(self._probes))

    def _read_questions(self, hub: Hub, clock: Callable[[], float]) -> None:
        assert self._watched is not None
        count_before = self._question_count
        self._question_count = self._table.question_count()
        answering = self._answering(hub.config.interface)
        read_at = clock()
        everything = self._watched.judged
        answered: set[Destination] = set()
        for inner in answering:
            if inner not in self._speaks_for:
                self._speaks_for[inner] = [it for it in everything if it.covers(inner)]
            answered.update(self._speaks_for[inner])
        for destination in everything:
            found = self._silences.setdefault(destination, Silence(THRESHOLDS[destination.kind]))
            if destination in answered:
                found.answered(read_at)
                continue
            found.expire(read_at)
            if self._question_count != count_before:
                questions = [*self._table.questions(destination)]
                self._note(hub, destination, questions, clock())

    def _answering(self, interface: str) -> list[Destination]:
        """Return the destinations whose answers have gone into the tunnel since the last look."""
        counts_before = self._answer_counts
        sent_before = self._sent
        self._sent = packets_of(interface).sent
        self._answer_counts = self._table.answer_counts()
        new = {it: count - counts_before.get(it, 0) for it, count in self._answer_counts.items()}
        answers = max(
            sum(count for each, count in new.items() if each.kind is kind)
            for kind in (Kind.NETWORK, Kind.NAME_SERVER)
        )
        if answers:
            # Each answer is a packet of the link. The kernel's WireGuard adds its keepalives.
            self._is_lost_on_link = 2 * (packets_of(interface).sent - sent_before) < answers
        if answers and self._is_lost_on_link:
            return []
        return [each for each, count in new.items() if count > 0]

    def _note(
        self, hub: Hub, destination: Destination, questions: list[Question], now: float
    ) -> None:
        assert self._watched is not None
        found = self._silences[destination]
        targets = Counter(each.source for each in questions)
        is_internet = not destination.network.prefixlen  # There, a browser asks as many hosts.
        for each in sorted(questions, key=lambda question: -question.age):
            device = self._devices.asker(each, self._watched.own, hub.member_ports)
            if device is None:
                continue
            if targets[each.source] >= silence.SCAN_TARGETS and not is_internet:
                found.scans(device, now)
            else:
                found.asked(device, each.host, now - each.age)
                self._examples[destination] = each.source, each.host

    def _remarks(self, hub: Hub, now: float) -> Iterator[Remark]:
        for outer in (self._data.silence, self.handshakes.silence):
            if outer.verdict(now) is Verdict.OUTAGE:
                why = causes.cause_of_lost_packets(outer.hosts[0])
                yield shown.HandshakesUnanswered(hub.config.name, hub.file.listen_port or 0, why)
                break
        self._examples = {it: self._examples[it] for it in self._examples.keys() & self._silences}
        verdicts = {it: self._silences[it].verdict(now) for it in self._examples}
        outages = [it for it, verdict in verdicts.items() if verdict is Verdict.OUTAGE]
        whole = {it.network for it in outages if it.kind is Kind.NETWORK}
        outages = [it for it in outages if it.kind is not Kind.TCP or it.network not in whole]
        for destination in sorted(outages, key=str)[:MAX_REMARKS]:
            yield self._warning(hub, destination)
        few = [it for it, verdict in verdicts.items() if verdict is Verdict.FEW]
        few = [it for it in few if it.kind is not Kind.TCP]
        # Which hosts of the internet somebody visits is nobody's business.
        named = (self._silences[it].hosts for it in few if it.network.prefixlen)
        warned_of = {host for it in outages for host in self._silences[it].hosts}
        if hosts := sorted({host for each in named for host in each} - warned_of):
            yield shown.HostsSilent(hub.config.name, listed([*map(unpacked, hosts)]))

    def _warning(self, hub: Hub, destination: Destination) -> Remark:
        source, host = self._examples[destination]
        case = causes.Unanswered(
            service=hub.config.name,
            interface=hub.config.interface,
            is_gateway=hub.config.gateway,
            source=source,
            host=host,
            is_for_hub=self._watched is not None and host in self._watched.own,
            is_for_peer=destination.kind is Kind.PEERS or self._devices.holder(host) is not None,
            is_lost_on_link=self._is_lost_on_link,
        )
        why = causes.cause_of(case)
        if destination.kind is Kind.TCP:
            why = why or "only DNS gets through, so see whether a firewall drops TCP"
        if destination.kind is Kind.NAME_SERVER:
            return shown.NameServerSilent(hub.config.name, unpacked(host), why)
        return shown.NetworkSilent(hub.config.name, str(destination.network), why)


class Watches:
    """The watches of one node. Start `run` in a nursery."""

    def __init__(
        self,
        clock: NodeClock,
        find_tunnels: Callable[[], Mapping[str, Tunnel]],
        find_ports: Callable[[], MemberPorts],
    ) -> None:
        self._clock = clock
        self._find_tunnels = find_tunnels
        self._find_ports = find_ports
        self._tables: dict[str, AnswerTable] = {}
        """By interface, those that the kernel may have."""
        self._known: set[str] = set()
        """The interfaces whose table from a killed daemon or a saved ruleset has been seen to."""
        self._watches: dict[str, tuple[float, Watch]] = {}
        """By interface, with the start of the tunnel that it watches."""
        self._remarks: dict[str, list[Remark]] = {}
        self._thread = trio.CapacityLimiter(1)
        """The thread of a cancelled look goes on, and must not undo the last removal."""

    def remarks(self) -> Iterator[Remark]:
        for interface, tunnel in self._running().items():
            if interface in self._watches and self._watches[interface][0] == tunnel.started_at:
                yield from self._remarks.get(interface, ())

    async def run(self) -> None:
        try:
            while True:
                await tick(self._clock, POLL_SECONDS)
                configured = {each.config.interface for each in self._find_tunnels().values()}
                for interface in configured - self._known:
                    self._tables.setdefault(interface, AnswerTable(interface))
                self._known = configured
                for interface in sorted(self._tables.keys() - self._running().keys()):
                    await self._remove(interface)
                for tunnel in self._running().values():
                    if tunnel.is_up:  # It may have stopped during the last look.
                        await self._look(tunnel)
        finally:
            with self._clock.deadline_scope(self._clock.now() + SHUTDOWN_SECONDS) as scope:
                scope.shield = True
                for interface in [*self._watches]:
                    await self._remove(interface)

    def _running(self) -> dict[str, Tunnel]:
        tunnels = self._find_tunnels().values()
        up = {each.config.interface: each for each in tunnels if each.is_up}
        return {interface: each for interface, each in up.items() if link_exists(interface)}

    async def _remove(self, interface: str) -> None:
        table = self._tables[interface]
        with suppress(OSError):  # It counts nothing without its link.
            if interface in self._watches or table.describe():
                await trio.to_thread.run_sync(
                    table.remove, abandon_on_cancel=True, limiter=self._thread
                )
        del self._tables[interface]
        self._watches.pop(interface, None)
        self._remarks.pop(interface, None)

    async def _leave_out_probes(self, tunnel: Tunnel, watch: Watch) -> None:
        """A test may be over before the next look. It runs even if the table is missing or busy."""
        probes = tunnel.probes.addresses()
        with suppress(OSError), self._clock.deadline_scope(self._clock.now() + POLL_SECONDS):
            await trio.to_thread.run_sync(
                watch.leave_out, probes, abandon_on_cancel=True, limiter=self._thread
            )

    async def _look(self, tunnel: Tunnel) -> None:
        config = tunnel.config
        interface = config.interface
        if interface not in self._watches or self._watches[interface][0] != tunnel.started_at:
            table = self._tables.setdefault(interface, AnswerTable(interface))
            watch = Watch(table)
            self._watches[interface] = tunnel.started_at, watch
            self._remarks.pop(interface, None)
            tunnel.probes.announce = partial(self._leave_out_probes, tunnel, watch)
        _, watch = self._watches[interface]
        file, admission = tunnel.in_force
        try:
            if self._remarks.get(interface) == [] and watch.is_idle(admission):
                watch.handshakes.peers = tunnel.peer_status
                return
            registry = tunnel.store.registry()
            ports = self._find_ports()
            probes = tunnel.probes.addresses()
            hub = Hub(config, file, registry, admission, tunnel.peer_status, ports, probes)
            self._remarks[interface] = await trio.to_thread.run_sync(
                watch.look, hub, self._clock.now, abandon_on_cancel=True, limiter=self._thread
            )
        except OSError as error:
            self._remarks[interface] = [shown.NotWatched(config.name, error.strerror or str(error))]
