"""The cluster of docs/start/fleet.md on Debian machines, and the faults of its leader."""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from nefia.admin.why import degradations
from tests.admin.statuses import received
from tests.lab.daemon import PATIENT
from tests.lab.machines.images import image_of_checkout, scratch, with_packages
from tests.lab.machines.nspawn import LOOK_SECONDS, Machine
from tests.manual.pages import Block, blocks, commands
from tests.trials.hub import Hub, join, status_of
from tests.waiting import until

INSTALL = "apt-get install --yes --no-install-recommends openssh-client openssh-server"
CONFIG = "etc/nefia/nefia.yaml"


def parser_for(module: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=f"python -m tests.trials.{module}")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy host")
    return parser


@contextmanager
def formed(options: argparse.Namespace) -> Iterator[Hub]:
    """Yield three nodes without services, formed by the first three blocks of the page."""
    config, init, *_ = blocks("docs/start/fleet.md")
    with scratch() as directory:
        ssh = with_packages(options.release, "ssh", INSTALL)
        image = Path(f"{ssh}:{image_of_checkout(options.release, directory)}")
        with Hub(directory, image, has_virtual_ip=False) as hub:
            first, *others = [hub.add(f"node-{number}") for number in (1, 2, 3)]
            raft = f"  raft: {json.dumps(PATIENT)}\n" if options.patient else ""
            (first.root / CONFIG).write_text(config.text + raft)
            for command, _ in commands(init):
                if "invite" not in command:
                    hub.type(first, command)
            for machine in others:
                join(hub, first, machine)
            healthy(hub)
            yield hub


def healthy(hub: Hub) -> Machine:
    """Return the leader, once no node is degraded."""

    def is_healthy() -> bool:
        time.sleep(LOOK_SECONDS)
        statuses = map(status_of, hub.machines)
        return all(each and not degradations(received(each)) for each in statuses)

    until(is_healthy, "all nodes are healthy")
    return hub.leader()


def follow(hub: Hub, machine: Machine, block: Block, text: str | None = None) -> None:
    """Do what a block of a page shows. `text` replaces a file's or a configuration's own."""
    text = text or block.text
    if block.program:
        directory = text.partition("\n")[0].rpartition(" in /")[2]
        (machine.root / directory / block.program).write_text(text)
    elif block.kind == "yaml":
        with (machine.root / CONFIG).open("a") as config:
            config.write(text)
    else:
        for command, shown in commands(block):
            printed = hub.type(machine, command)
            assert not shown or sorted(printed.splitlines()) == shown.splitlines(), block


def tasks_of(machine: Machine, queue: str) -> list[dict]:
    listed = machine.run("nefia", "queue", "list", "--queue", queue, "-o", "json")
    return json.loads(listed.stdout)["tasks"]


def switchover(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "nefia cluster transfer-leader")


def restart(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "systemctl restart nefia")


def kill(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "systemctl kill --signal=KILL nefia")


def power_loss(hub: Hub, leader: Machine) -> None:
    hub.switch_off(leader)
    hub.leader()
    hub.switch_on(leader)


PLANNED: tuple[Callable[[Hub, Machine], None], ...] = (switchover, restart)
CRASHES: tuple[Callable[[Hub, Machine], None], ...] = (kill, power_loss)
