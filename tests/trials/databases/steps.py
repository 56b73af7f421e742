"""What the operator of docs/guides/databases.md does, and the faults that slow a database down."""

import re
import subprocess
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from attrs import evolve

from tests.lab.freezer import unkillable
from tests.manual.pages import section
from tests.trials.data.shop import MOVE, type_block
from tests.trials.databases.servers import SECONDS, SERVERS
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

PAGE = "docs/guides/databases.md"
[SYNC] = section(PAGE, "Make Redis sync")
PINNED, PIN = section(PAGE, "On one machine")
STOP, COPY, SHARED, ACCEPT = section(PAGE, "On a share")
SLOW_SECONDS = 15
"""Longer than the 10 s that nefia gives a service which asks for nothing."""
SLOW_START = f"[Service]\nExecStartPre=+sleep {SLOW_SECONDS}\n"
"""Without the +, Redis's sandbox would forbid that program."""


def with_version(machine, text):
    """The reader puts in the version of PostgreSQL that this Debian has."""
    [version] = (machine.root / "etc/postgresql").iterdir()
    return text.replace("@15-", f"@{version.name}-")


def follow(machine, block):
    type_block(machine, evolve(block, text=with_version(machine, block.text)))


def pin(machine):
    follow(machine, SYNC)
    set_services(machine, with_version(machine, PINNED.text))
    follow(machine, PIN)


def share(machine):
    follow(machine, SYNC)
    follow(machine, STOP)
    _put_on_share(machine)


def share_what_is_pinned(holder):
    for server in SERVERS:
        holder.type(f"nefia service stop {server.name}")
    _put_on_share(holder, ACCEPT)
    for server in SERVERS:
        holder.type(f"nefia service start {server.name}")


def _put_on_share(machine, accept=ACCEPT):
    follow(machine, COPY)
    set_services(machine, with_version(machine, SHARED.text))
    follow(machine, accept)


def move(source, target):
    """Follow data.md for each database. The machines have no SSH, so rsync runs outside."""
    stop, copy, accept, start = (line.strip(" &") for line in MOVE.text.splitlines())
    for server in SERVERS:
        target.type(stop.replace("shop", server.name))
    for server in SERVERS:
        *rsync, _, _ = copy.split()
        ends = (f"{each.root}{server.directory}/" for each in (source, target))
        subprocess.run([*rsync, *ends], check=True)
    target.type(accept)
    for server in SERVERS:
        target.type(start.replace("shop", server.name))


def next_package(package: Path, directory: Path) -> Path:
    """Return the same program as a package of a later version."""
    tree = directory / "next"
    subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
    control = tree / "DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>.next", control.read_text()))
    subprocess.run(["dpkg-deb", "-Znone", "--build", tree], check=True)
    return tree.with_suffix(".deb")


def unit_of(machine, server):
    return with_version(machine, server.unit.replace("*", "15"))


def stall_in_its_stop(machine, server):
    """Hold the server's processes, as a stalled disk would, until its stop has lasted long."""
    unit = unit_of(machine, server)

    def is_stopping():
        return machine.show(unit, "ActiveState") == "deactivating"

    with unkillable(*server.processes(machine)):
        at_leisure(is_stopping, f"{unit} is told to stop", SECONDS, pause=1)
        time.sleep(SLOW_SECONDS)
        assert is_stopping()


@contextmanager
def slow_starts(site):
    """Each server's start takes longer, on all machines."""
    with ExitStack() as stack:
        for machine in site.machines:
            stack.callback(machine.run, "systemctl", "daemon-reload")
            for server in SERVERS:
                path = f"etc/systemd/system/{unit_of(machine, server)}.service.d/slow.conf"
                stack.callback(machine.write(path, SLOW_START).unlink)
            machine.run("systemctl", "daemon-reload")
        yield
