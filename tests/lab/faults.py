"""What can happen to a node. A fault lasts for a `with` block, and is then repaired.

Each yields the time at which it began, on the monotonic clock. None waits for the cluster, so a
test that goes on calls `Site.settle`. `disks` has the faults of disks.
"""

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

from tests.lab.machines.base import Machine
from tests.lab.network import MACHINE_PORTS
from tests.lab.node import Node
from tests.waiting import LIMIT_SECONDS, until

PARTITION = """
table bridge {name} {{
    set cut {{ type ifname; flags timeout; elements = {{ {ports} }}; }}
    chain forward {{ type filter hook forward priority 0; {rules} }}
}}
"""
DROPPING = {
    "incoming": f'iifname "{MACHINE_PORTS}*" oifname @cut drop;',
    "outgoing": f'iifname @cut oifname "{MACHINE_PORTS}*" drop;',
}
_partitions = count()


def _revive(node: Node) -> None:
    """A supervisor has to start the daemon by itself."""
    if not node.is_supervised:
        node.start()


def _guard_of(node: Node) -> int:
    return until(lambda: node.guard_pid, f"{node.node_id} has a guard")


# Processes.


@contextmanager
def kill(node: Node) -> Iterator[float]:
    """The daemon gets SIGKILL. Its guard lives, and removes the services."""
    began = time.monotonic()
    node.kill()
    try:
        yield began
    finally:
        _revive(node)


@contextmanager
def kill_guard(node: Node) -> Iterator[float]:
    """The guard gets SIGKILL, and nefia has to replace it."""
    os.kill(_guard_of(node), signal.SIGKILL)
    yield time.monotonic()


@contextmanager
def kill_with_guard(node: Node) -> Iterator[float]:
    """Both die, and the kernel runs on. Nobody proves that the services have ended."""
    _guard_of(node)
    node.pause()  # Otherwise it would start another guard.
    with kill_guard(node), kill(node) as began:
        yield began


@contextmanager
def freeze(node: Node) -> Iterator[float]:
    """The daemon gets SIGSTOP, and afterwards SIGCONT."""
    with stopped(node.pid) as began:
        yield began


@contextmanager
def freeze_guard(node: Node) -> Iterator[float]:
    with stopped(_guard_of(node)) as began:
        yield began


@contextmanager
def freeze_all(machine: Machine) -> Iterator[float]:
    """All its processes stop. Its kernel runs on, and still has the addresses."""
    with stopped(*set(machine.host.processes()) - {machine.host.pid}) as began:
        yield began


@contextmanager
def stopped(*pids: int) -> Iterator[float]:
    def send(number: signal.Signals) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):  # A frozen process may be killed meanwhile.
                os.kill(pid, number)

    began = time.monotonic()
    send(signal.SIGSTOP)
    try:
        yield began
    finally:
        send(signal.SIGCONT)


# Machines and their cables.


@contextmanager
def power_loss(machine: Machine) -> Iterator[float]:
    """Its cables go dead, and all its processes end. It returns with only its files."""
    began = time.monotonic()
    machine.switch_off()
    try:
        yield began
    finally:
        machine.boot()
        _revive(machine)


@contextmanager
def pulled_cable(machine: Machine) -> Iterator[float]:
    """The interface to the clients loses its carrier."""
    machine.cables[0].pull()
    try:
        yield time.monotonic()
    finally:
        machine.cables[0].plug()


@contextmanager
def partition(*machines: Machine, only: str = "", seconds: float = 0) -> Iterator[float]:
    """The switch drops the frames between each of these and any other machine.

    The clients still reach all machines. `only` is "incoming" or "outgoing". With `seconds`, the
    kernel ends the partition on time, even if the test waits for a CPU.
    """
    switch = machines[0].cables[-1].switch
    name = f"partition{next(_partitions)}"
    timeout = f" timeout {round(seconds * 1000)}ms" if seconds else ""
    ports = ", ".join(each.cables[-1].port + timeout for each in machines)
    # Without ARP, a partition in one direction would soon hold in both.
    rules = f"ether type arp accept; {DROPPING[only]}" if only else " ".join(DROPPING.values())
    switch.run("nft", PARTITION.format(name=name, ports=ports, rules=rules))
    try:
        yield time.monotonic()
    finally:
        switch.run("nft", "delete", "table", "bridge", name)


# What an operator does.


@contextmanager
def switchover(leader: Node, to: Node | None = None) -> Iterator[float]:
    """The block runs while the operator waits for the answer."""
    target = {"to": to.node_id} if to else {}
    with ThreadPoolExecutor(1) as operator:
        request = operator.submit(leader.call, "transfer_leader", LIMIT_SECONDS, **target)
        try:
            yield time.monotonic()
        finally:
            request.result()


@contextmanager
def drain(node: Node) -> Iterator[float]:
    """The operator keeps the services off this node, as for maintenance."""
    began = time.monotonic()
    node.call("drain", id=node.node_id, forward=True)
    yield began
    node.call("resume", id=node.node_id, forward=True)


@contextmanager
def stop(node: Node) -> Iterator[float]:
    """The daemon is stopped, and started afterwards, as in an upgrade."""
    began = time.monotonic()
    assert node.stop() == 0, f"{node.node_id} has not stopped cleanly"
    try:
        yield began
    finally:
        node.start()


MOVES = {"kill": kill, "power-loss": power_loss, "switchover": switchover}
"""The three ways in which a leader's services usually move."""
