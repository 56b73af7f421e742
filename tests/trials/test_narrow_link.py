"""Large entries and a snapshot on links of 5 Mbit/s, with 0.5 s of buffer in each direction.

The members have the default timeouts and a command, which every lapse of the lease stops. Their
kernels use CUBIC, as most distributions do.
"""

import socket
import threading
from contextlib import suppress
from random import Random

import pytest

from tests.lab import faults
from tests.lab.conversations import bound_socket, tcp_pair
from tests.lab.hosts import TOOLS, Host, needs
from tests.lab.links import Link
from tests.lab.machines.namespace import namespaces
from tests.lab.services import command
from tests.lab.site import Site
from tests.waiting import at_leisure

pytestmark = [needs(*TOOLS, "tc"), pytest.mark.executes, pytest.mark.alone]

QUEUE = "tbf rate 5mbit burst 4kb latency 500ms"
TASK_BYTES = 225_000
TASKS_PER_PUSH = 4
PUSHES = 4
PATIENCE_SECONDS = 180
UPLOAD_SECONDS = 30


@pytest.fixture
def site(workdir):
    kind = namespaces(raft={"trailing_logs": 1})
    with Site(workdir, kind) as opened:
        yield opened


def add_modem(site: Site, number: int, delay: float) -> Host:
    """Put a router between node-N and the switch, so that its own kernel cannot see the queue."""
    machine = site.machines[number - 1]
    modem = site.add(Host())
    ip = f"192.0.2.20{number}"
    if delay:
        site.add(Link(delay).between((modem, "wan"), (site.switch, f"line{number}")))
        site.switch.shell(f"ip link set line{number} master switch up")
        modem.shell(f"ip address add {ip}/24 dev wan", "ip link set wan up")
    else:
        site.switch.plug_in(modem, f"{ip}/24", "wan")
    site.switch.shell(f"ip link set {machine.cables[0].port} netns {modem.pid} name lan")
    modem.shell(
        "sysctl -qw net.ipv4.ip_forward=1",
        "ip link set lan up",
        f"ip route add {machine.ip} dev lan",
        *(f"ip route add 192.0.2.{other} via 192.0.2.20{other}" for other in {1, 2, 3} - {number}),
    )
    machine.host.shell(f"ip route add 192.0.2.0/25 via {ip} congctl cubic")
    return modem


def form(site: Site, *, narrow: int, delay: float = 0.0) -> None:
    """Let node-1 lead, and then give the last `narrow` machines a narrow link."""
    modems = [add_modem(site, number, delay) for number in (1, 2, 3)]
    for machine in site.machines:
        machine.prefix += ("setsid",)  # As under systemd. Its niceness counts only then.
    site.form(command("app", "sh", "-c", f"echo >> {site.directory}/starts; exec sleep infinity"))
    site.cluster.lead_with(site.machines[0])
    site.serving()
    for modem in modems[-narrow:]:
        modem.shell(*(f"tc qdisc add dev {link} root {QUEUE}" for link in ("lan", "wan")))


def await_all(site: Site) -> None:
    def are_equal() -> bool:
        statuses = [machine.ask("status") for machine in site.machines]
        return all(statuses) and len({each["applied_index"] for each in statuses}) == 1

    at_leisure(are_equal, "all members have all entries", PATIENCE_SECONDS)


@pytest.mark.parametrize(
    ("narrow", "delay"), [(1, 0), (3, 0), (3, 0.01)], ids=["one", "all", "far"]
)
def test_the_clusters_own_traffic_interrupts_no_service(site: Site, narrow, delay):
    def starts() -> int:
        await_all(site)
        site.serving()
        return len((site.directory / "starts").read_text())

    form(site, narrow=narrow, delay=delay)
    first, _, third = site.machines
    before = starts()
    dice = Random(0)  # With random payloads, a snapshot cannot be much smaller than they are.
    for machine in (first, third):
        for _ in range(PUSHES):
            payloads = (dice.randbytes(TASK_BYTES // 2).hex() for _ in range(TASKS_PER_PUSH))
            machine.call("queue_push", tasks=[{"payload": it} for it in payloads], forward=True)
        assert starts() == before, f"the pushes on {machine} have interrupted the service"

    with faults.stop(third):
        for _ in range(3):
            site.leader().call("queue_push", payload="compacted")
        site.leader().call("snapshot")
    assert starts() == before, "the snapshot has interrupted the service"
    assert any("snapshot_sent" in each.log_text for each in site.machines), "no snapshot was sent"


def test_a_failover_by_another_programs_upload_names_the_congested_link(site: Site):
    def until_closed(step) -> None:
        with suppress(OSError):
            while step():
                pass

    def is_named() -> bool:
        events = (second.ask("history", consistency="local") or {}).get("events", ())
        return any("congested" in each["detail"] for each in events)

    form(site, narrow=3)
    first, second, _ = site.machines
    with bound_socket(second.host, second.ip) as listener:
        listener.listen()
        sender, receiver = tcp_pair(bound_socket(first.host, first.ip), listener)
    with sender, receiver:
        for step in (lambda: sender.send(bytes(1 << 16)), lambda: receiver.recv(1 << 16)):
            threading.Thread(target=until_closed, args=(step,), daemon=True).start()
        with suppress(AssertionError):  # The record may get through only after the upload.
            at_leisure(is_named, "a failover names the link", UPLOAD_SECONDS)
        sender.shutdown(socket.SHUT_RDWR)
    await_all(site)
    assert is_named(), second.status().get("last_failover")
