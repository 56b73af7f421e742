"""An office with a VPN hub, on simulated time. It tells which alerts the hub would send.

Write what people and machines do, and when. The hub's real detectors watch it:

    office = Office()
    wiki = office.host("wiki")
    ann = office.device("ann's laptop")

    office.at(time("Mon 08:30"), ann.connect)
    office.at(time("Mon 08:31"), ann.look_up)
    office.at(time("Mon 08:31:01"), ann.visit, wiki)
    office.at(time("Mon 17:00"), ann.sleep)

    assert office.run(until=time("Tue 00:00")) == []

Times are seconds since Monday 00:00. `at(when, action, *arguments, **keywords)` calls any function
at that time, in whichever order the calls were added. An action may call `at` too, and read
`office.now`. `run` can be called again with a later time. It returns all alerts so far, each with
its time, code and message. Nothing here is random, so bring a `random.Random` with a seed.

The hub gives its devices the office's network and the office's name server. With
`Office(full_tunnel=True)` their traffic to the internet passes the hub too.

**Devices** come from `office.device(name)`, and are asleep at first. Their files have the usual
keepalive of 25 s. With `keepalive=0`, as in many imported files, they send only when in use.

    connect()        It is switched on or wakes up, and its VPN connects.
    sleep()          Its lid is closed, or it loses its network. It says no goodbye.
    roam()           It gets another public address, as from Wi-Fi to a mobile network.
    enter_office()   It gets an address in the office's network, until it roams again.
    look_up()        It asks the name server for a name. With `forwarder_is_silent=True`, the name
                     server never answers this name. A resolver asks three times, 5 s apart.
    visit(host, port=443, connections=1, gives_up_after=127)
                     It opens TCP connections. If nothing answers, it repeats each SYN as Linux
                     does, for that many seconds. Windows gives up after 21 s, and macOS after 75 s.
    work(seconds)    A connection that is already open carries data, as in a remote desktop.

A device that is asleep does nothing, whatever it is told.

**Hosts** come from `office.host(name)`, or `office.host(name, on_internet=True)`, and are on at
first. `office.name_server` is a host too.

    switch_off(), switch_on()
    block(port), unblock(port)     A firewall drops what is sent to this port, without a word. Use
                                   this for the probes of a scanner or of a monitoring agent.

**The cluster** has three nodes, one of which runs the hub.

    office.restart_nodes_in_turn()   A rolling upgrade. The hub moves twice, a minute apart.
    office.move_hub(pause=1)         One switchover or failover, with this many seconds of downtime.

The alerts are those about the devices' traffic. The cluster's messages about its own nodes are not
simulated. Access rules are not simulated either: each device may try each host.

**Real faults** show that the office could have been alerted. Set these to True, and back:

    office.is_cut_off                Nothing passes between the devices and the hub.
    office.lacks_port_forwarding     The same, except for the devices in the office.
    office.blocks_new_connections    A firewall drops each new TCP connection. Old ones go on.

Use `office.at(when, setattr, office, "is_cut_off", True)` for that.

A week takes about a minute of CPU, so mark its test `release`. `simulated_hub.py` connects this
office to the detectors. Whoever writes an ordinary week should read neither it nor them.
"""

import heapq
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Address
from itertools import count
from typing import NamedTuple

from tests.hub.answers.simulated_hub import NAME_SERVER, OFFICE, SimulatedHub

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
MINUTE, HOUR, DAY = 60, 3600, 86_400
SYN_SECONDS = (0, 1, 3, 7, 15, 31, 63)
"""When Linux sends the SYNs of one connection."""
QUERY_SECONDS = (0, 5, 10)
DNS_PORT = 53

# WireGuard's timers, from section 6 of its paper.
REKEY_AFTER, REJECT_AFTER, REKEY_TIMEOUT, REKEY_ATTEMPT = 120, 180, 5, 90
NO_REPLY_SECONDS = 15
HUB_KEEPALIVE = 25


def time(text: str) -> int:
    """Convert "Tue 08:30" or "Tue 08:30:15" to seconds since Monday 00:00."""
    day, clock = text.split()
    parts = zip(map(int, clock.split(":")), (HOUR, MINUTE, 1), strict=False)
    return DAYS.index(day) * DAY + sum(number * unit for number, unit in parts)


class Alert(NamedTuple):
    at: float
    code: str
    message: str

    def __repr__(self) -> str:
        day, seconds = divmod(int(self.at), DAY)
        clock = f"{seconds // HOUR:02}:{seconds // MINUTE % 60:02}:{seconds % 60:02}"
        return f"<{DAYS[day % 7]} {clock} {self.code}: {self.message}>"


class Host:
    def __init__(self, name: str, address: IPv4Address) -> None:
        self.name = name
        self.address = address
        self._is_on = True
        self._blocked: set[int] = set()

    def switch_off(self) -> None:
        self._is_on = False

    def switch_on(self) -> None:
        self._is_on = True

    def block(self, port: int) -> None:
        self._blocked.add(port)

    def unblock(self, port: int) -> None:
        self._blocked.discard(port)

    def answers(self, port: int) -> bool:
        return self._is_on and port not in self._blocked


class Device:
    """What a person does with it, and what its WireGuard does in turn."""

    def __init__(self, office: Office, name: str, keepalive: int) -> None:
        self.name = name
        self._office = office
        self._keepalive = keepalive
        self._is_awake = False
        self._endpoint = office.new_endpoint()
        self._ports = count(1024)
        self._works_until = 0.0
        self._hub: object = None
        """The run of the hub with which it has made its session."""
        self._handshake_at = -float("inf")
        self._packet_at = 0.0
        """When it last sent or got a packet. Each restarts the timer of its keepalive."""
        self._calls_at: float | None = None
        """When it asks for a handshake next, since it has had no reply."""
        self._calls_until = 0.0

    def connect(self) -> None:
        self._is_awake = True
        self._calls_at = None
        self._handshake()

    def sleep(self) -> None:
        self._is_awake = False
        self._works_until = 0.0

    def roam(self) -> None:
        self._endpoint = self._office.new_endpoint()

    def enter_office(self) -> None:
        self._endpoint = self._office.hub.new_host(on_internet=False), 51820

    @property
    def _reaches_hub(self) -> bool:
        is_inside = self._endpoint[0] in OFFICE.network
        return self._office.is_reachable and (is_inside or not self._office.lacks_port_forwarding)

    def look_up(self, *, forwarder_is_silent: bool = False) -> None:
        server = self._office.name_server

        def query() -> bool:
            is_answered = server.answers(DNS_PORT) and not forwarder_is_silent
            return self._ask(server, DNS_PORT, self._new_port(), is_answered, is_query=True)

        self._repeat(query, QUERY_SECONDS)

    def visit(
        self, host: Host, port: int = 443, connections: int = 1, gives_up_after: float = 127
    ) -> None:
        def syn(source_port: int) -> bool:
            is_answered = host.answers(port) and not self._office.blocks_new_connections
            return self._ask(host, port, source_port, is_answered, is_query=False)

        delays = tuple(each for each in SYN_SECONDS if each < gives_up_after)
        for _ in range(connections):
            self._repeat(partial(syn, self._new_port()), delays)

    def work(self, seconds: float) -> None:
        self._works_until = max(self._works_until, self._office.now + seconds)

    def _new_port(self) -> int:
        return 1024 + next(self._ports) % 60_000

    def _repeat(self, send: Callable[[], bool], delays: tuple[int, ...]) -> None:
        if self._is_awake and not send() and delays[1:]:
            pause = delays[1] - delays[0]
            self._office.at(self._office.now + pause, self._repeat, send, delays[1:])

    def _ask(self, host: Host, port: int, source: int, is_answered: bool, is_query: bool) -> bool:
        if not self._send(expects_reply=True):
            return False
        hub = self._office.hub
        hub.question(self.name, host.address, port, source, is_query, is_answered)
        return is_answered

    def _send(self, *, expects_reply: bool) -> bool:
        """Send a packet through the tunnel, and tell whether it arrives."""
        office = self._office
        if office.now >= self._handshake_at + REKEY_AFTER:
            self._handshake()
        self._packet_at = office.now
        has_session = office.now < self._handshake_at + REJECT_AFTER and self._hub is office.hub.run
        if self._reaches_hub and expects_reply:
            office.hub.outer_packet("data", self._endpoint)
        if self._reaches_hub and has_session:
            office.hub.heard(self.name, self._endpoint)
            return True
        if expects_reply and self._calls_at is None:
            self._calls_at = office.now + NO_REPLY_SECONDS
            self._calls_until = self._calls_at + REKEY_ATTEMPT
        return False

    def _handshake(self) -> None:
        office = self._office
        if self._reaches_hub:
            office.hub.outer_packet("calls", self._endpoint)
            self._begin_session()

    def _begin_session(self) -> None:
        office = self._office
        office.hub.heard(self.name, self._endpoint, is_handshake=True)
        self._hub = office.hub.run
        self._handshake_at = self._packet_at = office.now
        self._calls_at = None

    def run_timers(self) -> None:
        office = self._office
        if not self._is_awake:
            return
        if self._calls_at is not None and office.now >= self._calls_at:
            self._calls_at = office.now + REKEY_TIMEOUT if office.now < self._calls_until else None
            self._handshake()
        if office.now < self._works_until:
            self._send(expects_reply=True)
        elif self._reaches_hub and office.hub.calls(self.name, self._endpoint):
            self._get_keepalives()
        elif self._keepalive and office.now >= self._packet_at + self._keepalive:
            self._send(expects_reply=False)

    def _get_keepalives(self) -> None:
        """After a move, the hub sends keepalives. At worst, they replace all of the device's."""
        now = self._office.now
        if self._hub is not self._office.hub.run:
            self._begin_session()
        elif now >= self._packet_at + HUB_KEEPALIVE:
            self._packet_at = now
            if now >= self._handshake_at + REKEY_AFTER:
                self._begin_session()


class Office:
    def __init__(self, *, full_tunnel: bool = False) -> None:
        self.now = 0.0
        self.is_cut_off = False
        self.lacks_port_forwarding = False
        self.blocks_new_connections = False
        self.hub = SimulatedHub(lambda: self.now, full_tunnel=full_tunnel)
        self.name_server = Host("the name server", NAME_SERVER)
        self._devices: list[Device] = []
        self._numbers = count(1)
        self._agenda: list[tuple[float, int, Callable[[], object]]] = []
        self._alerts: list[Alert] = []
        self._active: set[str] = set()
        self.at(0, self._poll)

    def device(self, name: str, keepalive: int = 25) -> Device:
        self.hub.add_device(name)
        self._devices.append(Device(self, name, keepalive))
        return self._devices[-1]

    def host(self, name: str, *, on_internet: bool = False) -> Host:
        return Host(name, self.hub.new_host(on_internet=on_internet))

    def move_hub(self, pause: float = 1) -> None:
        self.hub.stop()
        self.at(self.now + pause, self.hub.start)

    def restart_nodes_in_turn(self) -> None:
        self.move_hub()
        self.at(self.now + MINUTE, self.move_hub)

    def at(self, when: float, action: Callable[..., object], /, *arguments, **keywords) -> None:
        assert when >= self.now, "that time has passed"
        call = partial(action, *arguments, **keywords)
        heapq.heappush(self._agenda, (when, next(self._numbers), call))

    def run(self, until: float) -> list[Alert]:
        while self._agenda[0][0] <= until:
            self.now, _, action = heapq.heappop(self._agenda)
            action()
        self.now = until
        return [*self._alerts]

    @property
    def active(self) -> set[str]:
        """The codes of the alerts that have not ended."""
        return self._active

    @property
    def is_reachable(self) -> bool:
        return self.hub.run is not None and not self.is_cut_off

    def new_endpoint(self) -> tuple[IPv4Address, int]:
        number = next(self._numbers)
        return IPv4Address("203.0.113.1") + number % 250, 1024 + number % 60_000

    def _poll(self) -> None:
        for each in self._devices:
            each.run_timers()
        found = {each.code(): str(each) for each in self.hub.poll() if each.alerts}
        self._alerts += (Alert(self.now, it, found[it]) for it in found if it not in self._active)
        self._active = set(found)
        self.at(self.now + self.hub.poll_seconds, self._poll)
