"""Machines on a switch, under the eyes of an observer. Everything else is added to that.

eth0  192.0.2.1 and so on ── switch ── the observer, and any hosts that a test adds
eth1  10.231.7.1 and so on ── a second switch, only with a `backbone`
"""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.lab.clients import Client, Pings, Requests
from tests.lab.cluster import Cluster
from tests.lab.hosts import Host, Switch
from tests.lab.machines.base import Kind, Machine, Place
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.network import MACHINE_MACS, MACHINE_PORTS, OFFICE, Cable, Network
from tests.lab.owners import Owners
from tests.opened import Opened
from tests.waiting import LIMIT_SECONDS, at_leisure

PASSED_OVER_SECONDS = 660
"""A node that has failed often is passed over for up to ten minutes."""
FIRST_CLIENT = 240


class Site(Opened):
    """Entering it boots `count` machines of one `kind`, which have no cluster yet.

    The clients are on `network`. So is Raft, unless the machines have a `backbone` of their own.
    Machines that route have a link to an `inner` network too, which comes before the backbone.
    """

    def __init__(
        self,
        directory: Path,
        kind: Kind = NamespaceMachine,
        *,
        count: int = 3,
        network: Network = OFFICE,
        inner: Network | None = None,
        backbone: Network | None = None,
    ) -> None:
        self.directory = directory
        self.network = network
        self.machines: list[Any] = []
        """All that were ever added, also those that are off."""
        self.cluster = Cluster(self.machines)
        self.observer = self.cluster.observer
        self._kind = kind
        self._count = count
        self._networks = [each for each in (network, inner, backbone) if each]
        self._at_boot: list[Callable[[Machine], object]] = []

    def open(self, stack: ExitStack) -> None:
        self._switches = [stack.enter_context(Switch()) for _ in self._networks]
        self.switch = self._switches[0]
        self.observer.owners = stack.enter_context(Owners(self.switch))
        self._parts = stack.enter_context(ExitStack())
        stack.enter_context(self.observer)  # It ends first, while it can still ask the machines.
        for _ in range(self._count):
            self.add_machine()

    # Building it.

    def add(self, part: Any) -> Any:
        """Enter a context manager, which then lasts as long as the site."""
        return self._parts.enter_context(part)

    def add_machine(self, name: str = "", *, number: int = 0, kind: Kind | None = None) -> Any:
        """Boot one more machine. By default the Nth is node-N, and has the Nth addresses."""
        serial = len(self.machines) + 1
        number = number or serial
        cables = []
        for index, network in enumerate(self._networks):
            cable = Cable(
                self._switches[index],
                port=f"{MACHINE_PORTS}{serial}",
                interface=f"eth{index}",
                mac=f"{MACHINE_MACS}00:{index:02x}:{serial:02x}",
                addresses=network.addresses(network.first_machine + number - 1),
            )
            cables.append(cable)
        directory = self.directory / f"m{serial}"
        directory.mkdir(parents=True, exist_ok=True)
        place = Place(name or f"node-{number}", directory, cables, self._at_boot)
        machine = self.add((kind or self._kind)(place))
        self.machines.append(machine)
        return machine

    def at_boot(self, prepare: Callable[[Machine], object]) -> None:
        """Prepare each machine's `host` now, and again whenever a machine boots."""
        self._at_boot.append(prepare)
        for machine in self.powered:
            prepare(machine)

    def add_host(self, number: int) -> Host:
        """Plug in a host without nefia, such as a server. `number` ends its addresses."""
        host = self.add(Host())
        first, *others = self.network.addresses(number)
        self.switch.plug_in(host, first)
        for address in others:
            host.run("ip", "address", "add", address, "dev", "eth0")
        return host

    def add_router(self, number: int = 254) -> Host:
        """Plug in a host that forwards, and make it the machines' default gateway."""
        router = self.add_host(number)
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        ips = [each.partition("/")[0] for each in self.network.addresses(number)]
        routes = [f"ip route add default via {each}" for each in ips]
        self.at_boot(lambda machine: machine.host.shell(*routes))
        return router

    def add_client(self, address: str, port: int = 0, *, on: Host | None = None) -> Client:
        """From now on, a client pings the address, or connects to its TCP port.

        The observer holds status and history to what the client sees. This waits until it is
        served. By default it gets a host of its own.
        """
        host = on or self.add_host(FIRST_CLIENT + len(self.observer.clients))
        client = self.add(Requests(host, address, port) if port else Pings(host, address))
        client.await_service()
        self.observer.clients.append(client)
        return client

    def configure(self, **keys: Any) -> None:
        """Give these keys to the nefia.yaml of each machine, as `Daemon.configure` does."""
        for machine in self.machines:
            machine.configure(**keys)

    def form(self, *services: dict[str, Any]) -> Any:
        """Form a cluster of machines in namespaces, and return the one that runs the services."""
        if services:
            self.configure(services=services)
        self.cluster.form()
        return self.serving()

    # Waiting for it.

    @property
    def powered(self) -> list[Any]:
        return [machine for machine in self.machines if machine.is_on]

    def others(self, machine: Machine) -> list[Any]:
        return [each for each in self.powered if each is not machine]

    def leader(self) -> Any:
        """Wait until a machine leads, however degraded the cluster is, and return it."""
        return at_leisure(self.cluster.leader, "a machine leads")

    def serving(self, *, but: Machine | None = None) -> Any:
        """Wait until a machine says that it runs all services, and return it."""

        def find() -> Any:
            candidates = (each for each in self.cluster.running if each is not but)
            return next((each for each in candidates if each.runs_services()), None)

        return at_leisure(find, "a machine runs all services")

    def settle(self) -> Any:
        """Wait until all machines could take over and clients are served. Return the leader."""

        def are_eligible() -> bool:
            answer = self.cluster.wait_healthy().ask("members")
            return answer is not None and all(it["fitness"] == "fit" for it in answer["members"])

        at_leisure(are_eligible, "all nodes are eligible", PASSED_OVER_SECONDS)
        self._await_clients()
        return self.serving()

    def healthy(self, seconds: float = LIMIT_SECONDS) -> Any:
        """Wait until no status has a problem and the clients are served. Return the leader."""

        def problems() -> list[str]:
            return [f"{each}: {problem}" for each in self.powered for problem in each.problems()]

        try:
            at_leisure(lambda: not problems(), "all nodes are healthy", seconds, pause=0.2)
        except AssertionError as error:
            error.add_note("\n".join(problems()))
            raise
        self._await_clients()
        return self.leader()

    def _await_clients(self) -> None:
        for client in self.observer.clients:
            if not client.is_away:
                client.await_service()

    def record_of_move(self, to: Machine) -> dict[str, Any]:
        """Wait for the history's record of the failover to this leader, and return the event."""
        term = to.status()["term"]

        def recorded() -> list[dict[str, Any]]:
            events = to.call("history")["events"]
            return [it for it in events if it["kind"] == "failover" and it["term"] == term]

        return at_leisure(recorded, "the failover is recorded")[0]
