"""What is shipped: the Debian package and its units, on three machines with systemd.

    python -m tests.trials.shipped [--release NAME] [--packages EARLIER LATER]

The machines form the manual's hub from the last release's package, with a command and a unit
beside it. They are upgraded to this checkout's package by the manual's playbook, and go through
failovers, a stuck guard, a reload, the portal's setup and access rules. No service may ever run on
two of them. At last, the package is reinstalled, purged, and installed on a new machine.

It says `NOT TESTED` if this host cannot do all of that. That is decided by trying a bare Debian
before nefia is built, so that no failure of nefia can be taken for it.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.lab.freezer import has_freezer, unkillable
from tests.lab.hosts import Switch
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import Machine, base_image
from tests.manual.pages import STEP_BY_STEP, blocks
from tests.release_check.not_tested import not_tested
from tests.releases import RELEASES
from tests.services.reactor.certificates import certified
from tests.trials.hub import VIRTUAL_IP, Hub, changes_go_on, join, listening, status_of
from tests.trials.package_steps import (
    FAULTS,
    install,
    packages,
    reinstall,
    remove,
    try_units,
    upgrade,
)
from tests.waiting import at_leisure, repeating
from tools.debian_package import build_system

SAMPLE_SECONDS = 0.05
"""A shorter overlap may go unseen."""
SLEEPERS = {"command": b"sleep\x007001\x00", "unit": b"sleep\x007002\x00"}
"""The command line of each service's process. Both ignore SIGTERM, so only force ends them."""
[CLUSTER] = [block.text for block in blocks(STEP_BY_STEP) if block.text.startswith("cluster:")]
SERVICES = """\
  - name: command
    kind: command
    run: [sh, -c, "trap '' TERM; exec sleep 7001"]
    stop_timeout: 200ms
  - {name: unit, kind: systemd, unit: sleeper.service, stop_timeout: 200ms}
"""
UNIT = """\
[Service]
ExecStart=sh -c 'trap "" TERM; exec sleep 7002'
"""
FETCH = """\
import http.client, ssl, sys
_, _, host, path = sys.argv[1].split("/", 3)
client = http.client.HTTPSConnection(host, context=ssl.create_default_context(cafile=sys.argv[2]))
client.request("GET", f"/{path}")
print(client.getresponse().read().decode())
"""


class CannotRun(Exception):
    """This host lacks something. The text says what."""


def check_host(release: str, directory: Path) -> None:
    """Build the bare systems, and boot one. Raises CannotRun."""
    if os.geteuid() != 0:
        raise CannotRun("containers need root")
    try:
        with ThreadPoolExecutor() as pool:
            image, _ = pool.map(lambda make: make(release), (base_image, build_system))
    except subprocess.CalledProcessError as error:
        raise CannotRun("mmdebstrap could not build a bare Debian") from error
    try:
        with Switch() as switch, Machine(image, directory, "bare", switch, "10.99.0.1"):
            pass
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        raise CannotRun(f"a bare Debian does not boot in systemd-nspawn: {error}") from error


def form(hub: Hub, package: Path) -> None:
    """Form the hub with the manual's commands, and connect the remote host as its client."""
    first, *others = [hub.add(f"node-{n}") for n in (1, 2, 3)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: install(hub, machine, package), hub.machines))
    for machine in hub.machines:
        (machine.root / "etc/systemd/system/sleeper.service").write_text(UNIT)
    config = first.root / "etc/nefia/nefia.yaml"
    config.write_text(f"{CLUSTER}services:\n{SERVICES}")
    hub.type(first, f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24")
    hub.type(first, "nefia cluster init --tls")
    hub.type(first, "systemctl enable --now nefia")
    for machine in others:
        join(hub, first, machine)
    hub.type(first, "nefia tunnel add laptop --output /root/wg0.conf")
    hub.remote.run("wg-quick", "up", shutil.copy(first.root / "root/wg0.conf", hub.directory))
    serving(hub)


def sleepers(machine: Machine) -> set[str]:
    """Return the services that have a process there, whatever nefia says about them."""
    running = machine.command_lines()
    return {name for name, line in SLEEPERS.items() if line in running}


def serving(hub: Hub) -> Machine:
    """Return the leader of the healthy hub, once it runs all services."""
    leader = hub.settled()
    at_leisure(lambda: sleepers(leader) == SLEEPERS.keys(), f"{leader.name} runs the services")
    return leader


@contextmanager
def never_on_two(hub: Hub) -> Iterator[None]:
    """Raises AssertionError after the block if a service ran on two machines at once."""
    overlaps: set[str] = set()

    def sample() -> None:
        # The second pass keeps a move between two looks from counting as an overlap.
        first = {machine: sleepers(machine) for machine in hub.machines}
        both = {each.name: found & sleepers(each) for each, found in first.items() if found}
        for service in SLEEPERS:
            if len(names := [name for name in both if service in both[name]]) > 1:
                overlaps.add(f"the {service} ran on {' and '.join(names)} at once")

    with repeating(sample, SAMPLE_SECONDS):
        yield
    assert not overlaps, "; ".join(sorted(overlaps))


@contextmanager
def step(hub: Hub, title: str) -> Iterator[Machine]:
    """Yield the leader. The hub must work again after the block, without an overlap."""
    hub.say(f"== {title}")
    with never_on_two(hub), listening(hub, title):
        yield serving(hub)
        serving(hub)


def await_successor(hub: Hub, leader: Machine) -> None:
    others = [machine for machine in hub.machines if machine is not leader]
    at_leisure(lambda: SLEEPERS.keys() in map(sleepers, others), "a successor runs the services")
    at_leisure(hub.answers, "the successor's hub answers")


def stick_guard(hub: Hub, leader: Machine) -> None:
    """The guard can neither run nor be killed, as when it waits for a lock in the kernel."""
    with unkillable(leader.main_pid("nefia-guard")):
        await_successor(hub, leader)
        assert not sleepers(leader), f"{leader.name} still runs {sleepers(leader)}"


def reload(hub: Hub) -> None:
    """`admin_group` keeps its access whatever systemd runs, and a reload moves nothing."""
    machine = hub.follower()
    hub.type(machine, "groupadd ops && useradd --groups ops ada && useradd eve")
    hub.type(machine, "echo 'admin_group: ops' >> /etc/nefia/nefia.yaml")
    for command in ("restart nefia", "reload nefia", "restart nefia-guard"):
        hub.type(machine, f"systemctl {command}")
        hub.type(machine, "runuser -u ada -- nefia cluster status")
    hub.type(machine, "runuser -u ada -- nefia --state-dir /var/lib/nefia cluster status")
    assert "denied" in hub.type(machine, "runuser -u ada -- ls /var/lib/nefia", fails=True)
    assert "may not" in hub.type(machine, "runuser -u eve -- nefia cluster status", fails=True)
    leader = hub.settled()
    term = status_of(leader)["term"]
    hub.type(leader, "systemctl reload nefia")
    try_units(hub)
    assert (serving(hub), status_of(leader)["term"]) == (leader, term)


def portal(hub: Hub) -> None:
    """It reaches all nodes by a push, serves port 443 from the sandbox, and is not root."""
    first, files = hub.machines[0], certified(hub.directory / "portal", VIRTUAL_IP)
    for name, path in (("fullchain", files.cert), ("privkey", files.key)):
        shutil.copy(path, first.root / f"root/{name}.pem")
    setup, account, _passkeys, proxy = [
        each.text for each in blocks("docs/guides/portal.md") if each.kind == "sh"
    ]
    hub.type(first, f"userdel nefia-portal && {account}")
    config = first.root / "etc/nefia/nefia.yaml"
    without_portal = config.read_text()
    hub.type(first, proxy)
    config.write_text(without_portal)
    init, push = setup.replace("vpn.example.com", VIRTUAL_IP).splitlines()
    hub.type(first, f"cd /root && {init} && {push} --yes")
    leader = hub.settled()
    link = re.findall(r"https://\S+", hub.type(leader, "nefia portal login ada"))[0]
    assert "<form" in hub.remote.run(sys.executable, "-c", FETCH, link, str(files.ca))
    owner = hub.type(leader, "stat --format=%U:%a /var/lib/nefia/portal.sock")
    assert owner == "nefia-portal:600\n"
    reach = "runuser -u nefia-portal -- nefia --state-dir /var/lib/nefia cluster status"
    assert "may not" in hub.type(leader, reach, fails=True)


def restrict(hub: Hub) -> None:
    """The daemon's sandbox lets it enforce access rules."""
    machine = hub.follower()
    hub.type(machine, "nefia tunnel access allow staff hub --default none")
    assert not hub.answers()
    hub.type(machine, "nefia tunnel set laptop --group staff")
    assert hub.answers()


def install_from_scratch(hub: Hub, package: Path) -> None:
    """The units also start where no earlier package or command has made their directories."""
    hub.say("== a new machine")
    machine = hub.add("node-4")
    install(hub, machine, package)
    config = CLUSTER.replace("node-1", machine.name).replace("10.99.0.1", machine.address)
    (machine.root / "etc/nefia/nefia.yaml").write_text(config)
    hub.type(machine, "systemctl start nefia && systemctl is-active nefia-guard")
    hub.type(machine, "nefia cluster status")
    assert hub.type(machine, "stat --format=%a /var/lib/nefia") == "700\n"


def run(earlier: Path, later: Path, release: str, directory: Path) -> None:
    with Hub(directory, base_image(release)) as hub:
        form(hub, earlier)
        with changes_go_on(hub):
            with step(hub, "a rolling upgrade"):
                upgrade(hub, later, directory)
            with step(hub, "a failover") as leader:
                hub.switch_off(leader)
                await_successor(hub, leader)
                hub.switch_on(leader)
            for title, fault in FAULTS.items():
                with step(hub, title) as leader:
                    fault(hub, leader)
            if has_freezer():
                with step(hub, "a stuck guard") as leader:
                    stick_guard(hub, leader)
            with step(hub, "a reload"):
                reload(hub)
            with step(hub, "the portal"):
                portal(hub)
            restrict(hub)
        hub.type(hub.settled(), "nefia drill --yes")
        reinstall(hub, hub.follower())
        remove(hub)
        install_from_scratch(hub, later)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.shipped")
    parser.add_argument("--packages", type=Path, nargs=2, help="earlier and later, already built")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    options = parser.parse_args(arguments)
    with scratch() as directory:
        try:
            check_host(options.release, directory / "bare")
        except CannotRun as lack:
            return not_tested(str(lack))
        built = options.packages or packages(RELEASES[-1], options.release, directory)
        run(*built, options.release, directory)
    if not has_freezer():
        return not_tested("the stuck guard needs the freezer of cgroup v1; the rest has passed")
    print("The package and its units have passed.")
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    sys.exit(main())
