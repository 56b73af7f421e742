"""The cluster of docs/start/fleet.md on Debian machines, and the faults of its leader."""

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab import faults
from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.procedures import MANUAL, YAML, append, first_config, join
from tests.lab.site import Site
from tests.manual.pages import Block, blocks, commands

PAGE = "docs/start/fleet.md"
HOSTS = ("web-1", "web-2", "web-3")
PACKAGES = "openssh-client openssh-server libpam-systemd"
INSTALL = f"apt-get install --yes --no-install-recommends {PACKAGES}"
PLANNED = (faults.switchover, faults.stop)
CRASHES = (faults.kill, faults.power_loss)


@contextmanager
def formed(debian: str, image: Path, raft: dict[str, str]) -> Iterator[Site]:
    """Yield three nodes without services, formed by the first three blocks of the page."""
    config, init, *_ = blocks(PAGE)
    with_ssh = Path(f"{with_packages(debian, 'ssh', INSTALL)}:{image}")
    with scratch() as directory, Site(directory, nspawn(with_ssh), network=MANUAL) as site:
        first, *others = site.machines
        first.write(YAML, first_config(raft, config.text))
        for command, _ in commands(init):
            if "invite" not in command:
                first.type(command)
        for machine in others:
            join(first, machine)
        site.healthy()
        yield site


def add_outsiders(site: Site, *names: str) -> list[NspawnMachine]:
    """Boot the site's last machines, which are no nodes. All then know each other by name."""
    outsiders = [site.add_machine(name) for name in names]
    for machine in site.machines:
        append(
            machine, "".join(f"{each.ip} {each}\n" for each in site.others(machine)), "etc/hosts"
        )
    for machine in outsiders:
        site.machines.remove(machine)
    return outsiders


def add_fleet(site: Site, page: str = PAGE) -> list[NspawnMachine]:
    """Boot the hosts, on which the first node can log in as `deploy`, and follow the page."""
    first = site.machines[0]
    hosts = add_outsiders(site, *HOSTS)
    first.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/root/.ssh/id_ed25519")
    key = (first.root / "root/.ssh/id_ed25519.pub").read_text()
    allow = f"mkdir .ssh; printf %s {shlex.quote(key)} >.ssh/authorized_keys; touch begun"
    for host in hosts:
        host.run("sh", "-ec", "rm /etc/ssh/ssh_host_*; ssh-keygen -A; systemctl restart ssh")
        host.run("useradd", "--create-home", "--shell=/bin/bash", "deploy")
        host.run("runuser", "--login", "deploy", "--command", allow)
    first.run("sh", "-c", f"ssh-keyscan {' '.join(HOSTS)} >/root/.ssh/known_hosts")
    for block in blocks(page)[3:]:
        follow(first, block)
    return hosts


def follow(machine: NspawnMachine, block: Block, text: str | None = None) -> None:
    """Do what a block of a page shows. `text` replaces a file's or a configuration's own."""
    text = text or block.text
    if block.program:
        directory = text.partition("\n")[0].rpartition(" in /")[2]
        (machine.root / directory / block.program).write_text(text)
    elif block.kind == "yaml":
        append(machine, text)
    else:
        for command, shown in commands(block):
            printed = machine.type(command)
            assert not shown or sorted(printed.splitlines()) == shown.splitlines(), block


def tasks_of(machine: NspawnMachine, queue: str) -> list[dict]:
    return machine.json("queue", "list", "--queue", queue)["tasks"]


def strike(site: Site, leader: NspawnMachine, fault: Callable) -> None:
    """A daemon comes back at once, but a machine only when another one leads."""
    with fault(leader):
        if not leader.is_on:
            site.leader()
