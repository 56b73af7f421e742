"""The hub of `simulated_office.py`: the real detectors, with a model of what the kernel counts.

`test_answer_table.py` checks the real kernel's side of that.
"""

import socket
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, ip_interface
from itertools import count
from pathlib import Path

from attrs import evolve

from nefia.api.remarks import Remark
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer
from nefia.hub.answers.destinations import Destination, Kind
from nefia.hub.answers.device_watch import DeviceWatch
from nefia.hub.answers.reader import Inputs, Reading
from nefia.hub.answers.table import KEPT_SECONDS, HostPort, OuterPacket, Question, Watched
from nefia.hub.answers.watch import Hub, Watch
from nefia.hub.answers.watches import POLL_SECONDS
from nefia.hub.link.device import PeerStatus
from nefia.hub.peers.admission import Admission, PeerRegistry
from nefia.state.records import ClientSettings, PeerSighting, TunnelDefaults

MONDAY = 1_767_571_200
"""The Unix time at which the simulation begins."""
TUNNEL = ip_interface("10.77.0.1/16")
OFFICE = ip_interface("10.1.0.1/16")
NAME_SERVER = IPv4Address("10.1.0.2")
INTERNET = IPv4Address("198.18.0.1")
Endpoint = tuple[IPv4Address, int]


class SimulatedReader:
    """It stands in for `Reader`, and counts as the table does."""

    def __init__(self, watched: Watched, clock: Callable[[], float]) -> None:
        self._watched = watched
        self._clock = clock
        self._has_news = False
        self._answering: set[Destination] = set()
        self._sets: dict[object, dict[tuple, float]] = {}
        """The table's sets, with the time at which each element was last updated."""
        self._open_ports: set[HostPort] = set()
        self.link_packets = 0

    def add(self, name: object, key: tuple) -> None:
        self._sets.setdefault(name, {})[key] = self._clock()
        self._has_news = True

    def question(self, key: tuple, host: IPv4Address, is_query: bool, is_answered: bool) -> None:
        around = [each for each in self._watched.destinations if host in each.network]
        network = next((each for each in around if each.kind is Kind.NETWORK), None)
        if network is None:
            return
        if is_query:
            asked = [network, *(each for each in around if each.kind is Kind.NAME_SERVER)]
        else:
            asked = [network, Destination(Kind.TCP, network.network)]
        for each in asked:
            self.add(each, key)
        if is_answered:
            self._answering.update(asked)
        if is_answered and not is_query and network.network.prefixlen:
            self._open_ports.add(HostPort(host.packed, key[3]))

    def _elements(self, name: object) -> Iterator[tuple]:
        now = self._clock()
        return ((*key, now - at) for key, at in self._sets.get(name, {}).items())

    def has_news(self) -> bool:
        return self._has_news

    def read(self) -> Reading:
        since = self._clock() - KEPT_SECONDS
        for name, elements in self._sets.items():
            self._sets[name] = {key: at for key, at in elements.items() if at > since}
        answering = [*self._answering]
        self._answering = set()
        self._has_news = False
        return Reading(
            watched=self._watched,
            answering=answering,
            questions=lambda to: [Question(*each) for each in self._elements(to)],
            open_ports=lambda: self._open_ports,
            calls=[OuterPacket(*each) for each in self._elements("calls")],
            data=[OuterPacket(*each) for each in self._elements("data")],
            link_packets=self.link_packets,
        )

    def update(self, *_) -> Watched:
        return self._watched

    def leave_out(self, probes: frozenset[bytes]) -> None:
        assert not probes, "nefia tunnel test is not simulated"


class Run:
    """One run of the tunnel on one node."""

    def __init__(self, reader: SimulatedReader, devices: DeviceWatch) -> None:
        self.reader = reader
        self.watch = Watch(self.reader)
        self.devices = devices
        self.remarks: list[Remark] = []


class SimulatedHub:
    poll_seconds = POLL_SECONDS

    def __init__(self, clock: Callable[[], float], *, full_tunnel: bool) -> None:
        self._clock = clock
        routes = ("0.0.0.0/0",) if full_tunnel else (str(OFFICE.network),)
        client = ClientSettings(routes=routes, dns=(str(NAME_SERVER),))
        self._hub = Hub(
            WireguardConfig(name="wg0", config=Path("/wg0.conf"), gateway=True),
            TunnelFile(addresses=(TUNNEL,), listen_port=51820),
            PeerRegistry({}, 0, None, {}, defaults={"wg0": TunnelDefaults("wg0", client)}),
            Admission(peers={}),
            peers={},
            member_ports=frozenset(),
        )
        self._numbers = count(1)
        self._addresses: dict[str, IPv4Address] = {}
        self._peers: dict[str, PeerStatus] = {}
        self._sightings: dict[str, PeerSighting] = {}
        self._called: set[str] = set()
        """The devices to which this run sends keepalives, since it knew where they were."""
        self._open: list[Remark] = []
        """What the cluster's history would say."""
        self.run: Run | None = None
        self.start()

    def add_device(self, name: str) -> None:
        assert name not in self._addresses, "each device needs a name of its own"
        address = self._addresses[name] = TUNNEL.ip + next(self._numbers)
        peer = WireguardPeer(public_key=name, name=name, allowed_ips=(ip_interface(address),))
        peers = {**self._hub.admission.peers, name: peer}
        self._hub = evolve(self._hub, admission=Admission(peers=peers))
        self._peers[name] = _unheard(name, "")

    def new_host(self, *, on_internet: bool) -> IPv4Address:
        return (INTERNET if on_internet else NAME_SERVER) + next(self._numbers)

    def stop(self) -> None:
        self.run = None

    def start(self) -> None:
        hub = self._hub
        watched = Inputs("wg0", hub.file, hub.registry, [TUNNEL, OFFICE], False).watched()
        now = self._clock()
        still_open = [each.coded() for each in self._open]
        devices = DeviceWatch("wg0", self._sightings, still_open, now, MONDAY + now)
        self.run = Run(SimulatedReader(watched, self._clock), devices)
        self._peers = {name: _unheard(name, it.endpoint) for name, it in self._peers.items()}
        self._called = set(self._sightings)

    def calls(self, name: str, endpoint: Endpoint) -> bool:
        """Tell whether the hub sends keepalives to the place where the device is."""
        return name in self._called and self._peers[name].endpoint == _text(endpoint)

    def heard(self, name: str, endpoint: Endpoint, *, is_handshake: bool = False) -> None:
        before = self._peers[name]
        handshake = int(MONDAY + self._clock()) if is_handshake else before.latest_handshake
        self._peers[name] = PeerStatus(
            public_key=name,
            endpoint=_text(endpoint),
            latest_handshake=handshake,
            received_bytes=before.received_bytes + 32,
            sent_bytes=0,
        )
        if is_handshake:
            self._sightings[name] = PeerSighting("wg0", name, _text(endpoint), handshake)
        self.run.reader.link_packets += 1

    def outer_packet(self, kind: str, endpoint: Endpoint) -> None:
        self.run.reader.add(kind, (endpoint[0].packed, endpoint[1]))

    def question(
        self,
        name: str,
        host: IPv4Address,
        port: int,
        source_port: int,
        is_query: bool,
        is_answered: bool,
    ) -> None:
        protocol = socket.IPPROTO_UDP if is_query else socket.IPPROTO_TCP
        key = self._addresses[name].packed, host.packed, protocol, port, source_port
        self.run.reader.question(key, host, is_query, is_answered)

    def poll(self) -> list[Remark]:
        """Do what `Watches` does every few seconds."""
        run = self.run
        if run is None:
            return []
        peers = dict(self._peers)
        unix_time = MONDAY + self._clock()
        run.devices.note(peers, [TUNNEL, OFFICE], self._clock(), unix_time)
        if not run.remarks and run.watch.is_idle(self._hub.admission):
            run.watch.skip_look(peers)
        else:
            run.remarks = run.watch.look(evolve(self._hub, peers=peers), self._clock, unix_time)
        self._open = [*run.devices.remarks("node-1", run.remarks)]
        return self._open


def _unheard(name: str, endpoint: str) -> PeerStatus:
    return PeerStatus(
        public_key=name, endpoint=endpoint, latest_handshake=0, received_bytes=0, sent_bytes=0
    )


def _text(endpoint: Endpoint) -> str:
    return f"{endpoint[0]}:{endpoint[1]}"
