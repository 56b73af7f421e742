"""A hub on Debian machines with systemd, and what an operator does there.

What is typed on the machines is printed with the time since the start. No two machines may ever
have the virtual IP at once.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from attrs import define

from nefia.admin import SOCKET_NAME
from nefia.admin.why import degradations
from nefia.cli.drill.observers import Observer, Pusher, read_node_state
from nefia.cli.node_client import NodeClient
from tests.admin.statuses import received, sent
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Host, Switch
from tests.lab.machines.nspawn import LOOK_SECONDS, Machine
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, Ping, longest_gap, new_pair, write_tunnel
from tests.lab.virtual_ip_watch import on_one_host
from tests.manual.pages import STEP_BY_STEP, blocks
from tests.opened import Opened
from tests.waiting import until

VIRTUAL_IP = "10.99.0.10"
QUEUE = "machines"
SETTLE_SECONDS = 2.0
[_CLUSTER] = [block.text for block in blocks(STEP_BY_STEP) if block.text.startswith("cluster:")]
[_SERVICES] = [
    block.text for block in blocks("docs/guides/wireguard.md") if "hub-address" in block.text
]
CONFIG = _CLUSTER + _SERVICES.replace("192.0.2.10", VIRTUAL_IP)
"""This configuration has its own tunnel file, since an earlier release has no `nefia tunnel
init`.
"""
PATIENT_CONFIG = CONFIG.replace("cluster:\n", f"cluster:\n  raft: {json.dumps(PATIENT)}\n")
"""With this, a busy host causes no election and restarts no service."""


class Hub(Opened):
    """A switch with a remote host on it. `add` boots machines of `image`."""

    def __init__(self, directory: Path, image: Path, *, has_virtual_ip: bool = True) -> None:
        self.directory, self._image = directory, image
        self._has_virtual_ip = has_virtual_ip
        self.machines: list[Machine] = []
        """The machines that are switched on."""
        self._hosts: dict[str, Host] = {}
        """The networks of all machines that were ever added, by a unique name."""

    def open(self, stack: ExitStack) -> None:
        self._began = time.monotonic()
        self.switch = stack.enter_context(Switch())
        self.remote = self.add_host(stack, "10.99.0.100")
        self._stack = stack.enter_context(ExitStack())
        stack.enter_context(self._journals_on_failure())
        if self._has_virtual_ip:
            stack.enter_context(on_one_host(self._hosts, VIRTUAL_IP))

    @contextmanager
    def _journals_on_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            for machine in self.machines:
                with suppress(AssertionError):  # It is off.
                    self.type(machine, "journalctl -u nefia -u nefia-guard -n 200 -o short-unix")
            raise

    def add_host(self, stack: ExitStack, address: str) -> Host:
        """Plug in a host without a system of its own, such as a VPN client."""
        host = stack.enter_context(Host())
        self.switch.plug_in(host, f"{address}/24")
        return host

    def add(self, name: str, address: str = "") -> Machine:
        """Boot a new machine. By default, `node-N` has the address 10.99.0.N."""
        address = address or f"10.99.0.{name.rpartition('-')[2]}"
        workdir = self.directory / f"machine-{len(self._hosts) + 1}"
        machine = self._stack.enter_context(
            Machine(self._image, workdir, name, self.switch, address)
        )
        self._hosts[f"{name} ({workdir.name})"] = machine.host
        self.machines.append(machine)
        return machine

    def switch_off(self, machine: Machine) -> None:
        """Cut its power. A machine that is never switched on again counts as destroyed."""
        self.say(f"{machine.name}: its power is cut")
        self.machines.remove(machine)
        machine.cut_power()

    def switch_on(self, machine: Machine) -> None:
        self.say(f"{machine.name}: it is switched on")
        machine.connect()
        machine.boot()
        self.machines.append(machine)

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:7.1f} s  {text}", flush=True)

    def type(
        self, machine: Machine, command: str, *, shows: bool = True, fails: bool = False
    ) -> str:
        """Run a line as an operator types it, and return all its output.

        Raises AssertionError if it fails, or with `fails` if it succeeds.
        """
        self.say(f"{machine.name}# {command}")
        done = machine.run("sh", "-c", f"exec 2>&1; {command}", check=not fails)
        if shows:
            for line in done.stdout.splitlines():
                print(f"{'':11}{line}", flush=True)
        assert bool(done.returncode) == fails, f"{machine.name}: {command} should have failed"
        return done.stdout

    def clients(self) -> list[NodeClient]:
        return [client_of(machine) for machine in self.machines]

    def leader(self) -> Machine:
        """Wait until a machine leads, however degraded the cluster is."""

        def leading() -> Machine | None:
            time.sleep(LOOK_SECONDS)
            return next((m for m in self.machines if status_of(m).get("is_leader")), None)

        return until(leading, "a machine leads")

    def settled(self) -> Machine:
        """Return the leader, once no node is degraded and the tunnel answers."""

        def healthy() -> bool:
            time.sleep(LOOK_SECONDS)
            return all(
                each and not degradations(received(each)) for each in map(status_of, self.machines)
            )

        until(healthy, "all nodes are healthy")
        until(self.answers, "the hub answers through the tunnel")
        return self.leader()

    def lead_with(self, machine: Machine) -> None:
        """Switch over to the machine, unless it leads."""
        if (leader := self.settled()) is not machine:
            self.type(leader, f"nefia cluster transfer-leader --to {machine.name}")
            assert self.settled() is machine

    def follower(self) -> Machine:
        leader = self.settled()
        return next(each for each in self.machines if each is not leader)

    def answers(self) -> bool:
        return "1 received" in self.remote.run("ping", "-c1", "-W1", HUB_IN_TUNNEL, check=False)


def client_of(machine: Machine) -> NodeClient:
    return NodeClient(machine.name, str(machine.root / "var/lib/nefia" / SOCKET_NAME), None)


def status_of(machine: Machine) -> dict:
    """Return the daemon's status, which is empty if the daemon does not answer."""
    client = client_of(machine)
    try:
        return sent(status) if (status := client.status(1.0)) else {}
    finally:
        client.close()


# From bare machines to a hub.


def write_keys(hub: Hub, config: str) -> None:
    """Configure the first machine, and bring up the remote host's end of the tunnel."""
    ours, theirs = new_pair(), new_pair()
    interface = {
        "PrivateKey": ours.private,
        "ListenPort": str(PORT),
        "Address": f"{HUB_IN_TUNNEL}/24",
    }
    written = write_tunnel(
        hub.machines[0].root / "etc/wireguard",
        interface,
        {"PublicKey": theirs.public, "AllowedIPs": "10.77.0.11/32"},
    )
    hub.say(f"node-1# editor {Path('/etc/wireguard') / written.name} /etc/nefia/nefia.yaml")
    (hub.machines[0].root / "etc/nefia/nefia.yaml").write_text(config)
    remote = write_tunnel(
        hub.directory / "remote",
        {"PrivateKey": theirs.private, "Address": "10.77.0.11/24"},
        {
            "PublicKey": ours.public,
            "AllowedIPs": "10.77.0.0/24",
            "Endpoint": f"{VIRTUAL_IP}:{PORT}",
            "PersistentKeepalive": "25",
        },
    )
    hub.remote.run("wg-quick", "up", str(remote))


def join(hub: Hub, inviter: Machine, machine: Machine, options: str = "") -> None:
    """Invite the machine with these options, run the printed line there, and start its daemon."""
    told = hub.type(inviter, f"nefia cluster invite {machine.name} {options}")
    [line] = [each for each in told.splitlines() if each.startswith("nefia cluster join")]
    hub.type(machine, line)
    hub.type(machine, "systemctl enable --now nefia")


def form(hub: Hub, count: int = 3, *, config: str = CONFIG, init: str = "--tls") -> list[Machine]:
    """Form a hub of `count` machines as docs/start/step-by-step.md says, and return them.

    `config` is the first machine's nefia.yaml, and `init` has the options of `cluster init`.
    """
    for n in range(len(hub.machines), count):
        hub.add(f"node-{n + 1}")
    first, *others = hub.machines
    write_keys(hub, config)
    hub.type(first, f"nefia cluster init {init}")
    hub.type(first, "systemctl enable --now nefia")
    for machine in others:
        join(hub, first, machine)
    hub.settled()
    return [first, *others]


# Observers that run during a scenario.


@define
class Silence:
    seconds: float = 0.0
    """The longest time between two replies through the tunnel."""


@contextmanager
def listening(hub: Hub, what: str) -> Iterator[Silence]:
    """Ping the hub from the remote host during the block, and until the cluster has settled."""
    ping, silence = Ping(hub.remote), Silence()
    time.sleep(SETTLE_SECONDS)
    yield silence
    hub.settled()
    time.sleep(SETTLE_SECONDS)
    silence.seconds = longest_gap(ping.end())
    hub.say(f"{what}: the tunnel was silent for {silence.seconds:.2f} s")


def elections(hub: Hub) -> dict[int, str]:
    """Return the cause of each term's election."""
    observer = Observer(hub.clients())
    for client in observer.clients:
        observer.remember_history(client)
        client.close()
    return {term: str(cause) for term, cause in observer.causes.items()}


@contextmanager
def changes_go_on(hub: Hub) -> Iterator[None]:
    """Make changes during the block. Raises AssertionError unless every node then has each
    acknowledged change once."""
    pusher = Pusher(hub.clients(), QUEUE)
    pusher.start()
    try:
        yield
    finally:
        pusher.stop()
    acknowledged = {each.number for each in pusher.acknowledged}

    def same() -> bool:
        applied = [status.applied_index for client in clients if (status := client.status(1.0))]
        return len(applied) == len(clients) and len(set(applied)) == 1

    clients = hub.clients()
    until(same, "all nodes have applied the same")
    lost = 0
    for client in clients:
        held = Counter(read_node_state(client, QUEUE).changes)
        lost += len(acknowledged - held.keys())
        assert set(held.values()) == {1}, "a change was made twice"
    hub.say(f"{len(acknowledged)} changes acknowledged, {lost} lost")
    assert acknowledged
    assert not lost
    assert not pusher.clean_up()
