"""Finds out whether one tunnel's clients get answers, and words the warnings if they do not.

An nftables table counts the clients' *questions* (TCP SYNs and DNS queries) and the answers. A
*look* reads that table, and gives the reading to three detectors. `SilentNetworks` notices a
network or name server that answers nobody. `LostData` and `LostHandshakes` notice that the tunnel's
own UDP packets are lost.
"""

from collections.abc import Callable, Iterator, Mapping

from attrs import frozen

from nefia.api.remarks import Remark
from nefia.api.remarks import answers as shown
from nefia.base.text import listed
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.answers import causes
from nefia.hub.answers.destinations import Kind
from nefia.hub.answers.outer_packets import LostData, LostHandshakes
from nefia.hub.answers.reader import Reader, Reading
from nefia.hub.answers.silence import SilenceStage
from nefia.hub.answers.silent_networks import Outage, SilentNetworks
from nefia.hub.link.device import PeerStatus
from nefia.hub.peers.admission import Admission, PeerRegistry
from nefia.linux.netlink import unpacked

MAX_REMARKS = 8
"""The most destinations of one tunnel that status names."""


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
    """Lasts from a tunnel's start to its stop. Only one thread may use it at a time."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._networks = SilentNetworks()
        self._data = LostData()
        self._handshakes = LostHandshakes()
        self._reading: Reading | None = None
        """The last reading that found the table intact."""

    def is_idle(self, admission: Admission) -> bool:
        """Tell whether a look would find nothing. It never blocks. Raises OSError."""
        if self._handshakes.silence.waiting or self._data.silence.waiting:
            return False
        if self._networks.has_questions or admission is not self._networks.admission:
            return False
        return not self._reader.has_news()

    def skip_look(self, peers: Mapping[str, PeerStatus]) -> None:
        """Call this instead of `look` while idle, so that the next look compares fresh counters."""
        self._handshakes.peers = peers

    def look(self, hub: Hub, clock: Callable[[], float], unix_time: float) -> list[Remark]:
        """Read the table, and restore it if necessary. Blocks. Raises OSError."""
        self._networks.follow(hub.admission, clock())
        if reading := self._reader.read():
            self._reading = reading
            self._note_outer_packets(reading, hub.peers, clock(), unix_time)
            self._networks.note(reading, hub.member_ports, clock)
        watched = self._reader.update(hub.config.name, hub.file, hub.registry)
        self._networks.watch(watched.judged)
        self.leave_out(hub.probes)
        return [*self._remarks(hub, clock())]

    def leave_out(self, probes: frozenset[bytes]) -> None:
        """Count neither the questions nor the answers of these addresses. Raises OSError."""
        self._reader.leave_out(probes)

    def _note_outer_packets(
        self, reading: Reading, peers: Mapping[str, PeerStatus], now: float, unix_time: float
    ) -> None:
        self._handshakes.note(reading.calls, peers, now, unix_time)
        self._data.note(
            reading.data, peers, reading.link_packets, now, unix_time, has_probes=reading.has_probes
        )

    def _remarks(self, hub: Hub, now: float) -> Iterator[Remark]:
        for outer in (self._data.silence, self._handshakes.silence):
            if outer.verdict(now) is SilenceStage.OUTAGE:
                why = causes.cause_of_lost_packets(outer.hosts[0])
                yield shown.HandshakesUnanswered(hub.config.name, hub.file.listen_port or 0, why)
                break
        for outage in self._networks.outages(now)[:MAX_REMARKS]:
            yield self._warning(hub, outage)
        if hosts := self._networks.doubtful_hosts(now):
            yield shown.HostsSilent(hub.config.name, listed([*map(unpacked, hosts)]))

    def _warning(self, hub: Hub, outage: Outage) -> Remark:
        assert self._reading is not None
        kind = outage.destination.kind
        host = outage.example.host
        case = causes.Unanswered(
            service=hub.config.name,
            interface=hub.config.interface,
            is_gateway=hub.config.gateway,
            source=outage.example.source,
            host=host,
            is_for_hub=host in self._reading.watched.own,
            is_for_peer=kind is Kind.PEERS or self._networks.devices.holder(host) is not None,
            is_lost_on_link=self._reading.is_lost_on_link,
        )
        why = causes.cause_of(case)
        if kind is Kind.TCP:
            why = why or "only DNS gets through, so see whether a firewall drops TCP"
        if kind is Kind.NAME_SERVER:
            return shown.NameServerSilent(hub.config.name, unpacked(host), why)
        return shown.NetworkSilent(hub.config.name, str(outage.destination.network), why)
