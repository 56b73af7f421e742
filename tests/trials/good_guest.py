"""A hub's whole life under the shipped units, on machines that do other things. It needs root.

    python -m tests.trials.good_guest [--from COMMIT] [--commit COMMIT]

After each step, only what the manual lists may have changed, and the same ways must be open. Each
machine runs Debian's dockerd, which makes its own rules. The container is a stand-in: a network
namespace on Docker's bridge. A machine keeps its network namespace, so the trial resets that at a
reboot.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from nefia.config.parsing.writer import with_cluster
from tests import ROOT
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Host
from tests.lab.machines.images import image_of_checkout, scratch, with_packages
from tests.lab.machines.nspawn import Machine
from tests.lab.tcp import connects, listen
from tests.trials.busy_hosts import ADD_LINK, SECOND_NETWORK, SERVER, Surroundings
from tests.trials.firewalls import INSTALL
from tests.trials.host_record import HostRecord, Phase
from tests.trials.hub import VIRTUAL_IP, Hub, status_of
from tests.trials.shipped import CLUSTER
from tests.waiting import at_leisure

RELEASE, CONTAINER, NAME = "bookworm", "172.17.0.2", "vpn.example.com"
SECONDS = 180.0
DPKG_STATUS = "var/lib/dpkg/status"
OWN_UNIT = """
[Unit]
Before=nefia-guard.service nefia.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -e /etc/own-network
[Install]
WantedBy=multi-user.target
"""
CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 "
    f"-subj /CN={NAME} -addext subjectAltName=DNS:{NAME} -keyout /root/key -out /root/cert"
)
SETUP = (
    f"nefia setup --virtual-ip {VIRTUAL_IP} --name {NAME} --route {SECOND_NETWORK} "
    "--cert /root/cert --key /root/key -o json >/root/setup.json"
)
AS_AT_BOOT = """
for link in docker0 veth-container wg0 wg1; do ip link delete $link; done
ip route delete 10.66.0.0/16; ip route flush table 7; ip rule delete priority 700
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.ip_forward=0 net.ipv4.conf.eth0.promote_secondaries=0
sysctl -qw net.netfilter.nf_conntrack_events=2
"""


class Trial:
    def __init__(self, hub: Hub, stack: ExitStack, checkout: Path, entry: str) -> None:
        self.hub = hub
        self._entry = entry
        self.violations: list[str] = []
        self._checkout = checkout
        self._around = stack.enter_context(Surroundings(hub.switch))
        self._containers = {f"node-{n}": stack.enter_context(Host()) for n in (1, 2, 3)}
        self._records = [self._furnish(number) for number in (1, 2, 3)]
        self._tunnel = "wg1"

    def _furnish(self, number: int) -> HostRecord:
        machine = self.hub.add(f"node-{number}")
        machine.host.run("sh", "-c", AS_AT_BOOT)
        self._around.plug_in(machine.host, number)
        self._around.boot_script(number, machine.root / "etc/own-network")
        (machine.root / "etc/systemd/system/own-network.service").write_text(OWN_UNIT)
        shutil.copy(self._checkout / "scripts/prepare-host", machine.root / "root")
        # Docker's layer hides the package's entry in dpkg's database, and its account.
        with (machine.root / DPKG_STATUS).open("a") as status:
            status.write(self._entry)
        machine.run("/var/lib/dpkg/info/nefia.postinst", "configure")
        machine.run("systemctl", "enable", "--now", "own-network")
        listen(container := self._containers[machine.name])
        self._start_docker(machine)
        ways = self._around.ways(number, CONTAINER)
        ways["a container to the second network"] = lambda: connects(container, SERVER)
        record = HostRecord(machine, ways)
        self.hub.say(f"{machine.name}: open are the ways from {sorted(record.open_ways)}")
        assert len(record.open_ways) == 3
        return record

    def _start_docker(self, machine: Machine) -> None:
        self.hub.type(machine, "systemctl start own-network docker")
        container = self._containers[machine.name]
        link = f"veth-container master docker0 up type veth peer eth0 netns {container.pid}"
        machine.host.run("ip", "link", "add", *link.split())
        container.run("ip", "address", "add", f"{CONTAINER}/16", "dev", "eth0")
        container.run("sh", "-c", "ip link set eth0 up; ip route add default via 172.17.0.1")

    def check(self, step: str, phase: Phase = Phase.INSTALLED) -> None:
        if phase is Phase.INSTALLED:
            self._await_hub()
        found = [it for r in self._records for it in r.violations(phase, self._tunnel, VIRTUAL_IP)]
        self.hub.say("\n    ".join([f"after {step}: {len(found)} violations", *found]))
        self.violations += found

    def _await_hub(self) -> None:
        at_leisure(lambda: connects(self.hub.remote, SERVER), "the laptop is served", SECONDS)

    def set_up(self, *, names_tunnel: bool) -> None:
        """`names_tunnel` keeps an earlier release away from the machines' own wg0."""
        hub, (first, *others) = self.hub, self.hub.machines
        (first.root / "etc/nefia/nefia.yaml").write_text(with_cluster(CLUSTER, {"raft": PATIENT}))
        if names_tunnel:
            hub.type(first, f"nefia tunnel init wg1 --virtual-ip {VIRTUAL_IP}/24 --nat")
        hub.type(first, CERTIFICATE, shows=False)
        hub.type(first, SETUP)
        joins = json.loads((first.root / "root/setup.json").read_text())["join"]
        for machine in others:
            hub.type(machine, joins[machine.name])
        [self._tunnel] = [each.stem for each in first.root.glob("etc/wireguard/*.conf")]
        hub.type(first, "nefia tunnel add laptop --output /root/wg0.conf")
        text = (first.root / "root/wg0.conf").read_text().replace(NAME, VIRTUAL_IP)
        (file := hub.directory / "wg0.conf").write_text(text)
        hub.remote.run("wg-quick", "up", str(file))
        self.check("the set-up")

    def upgrade(self) -> None:
        """Run the package's own scripts around the change of its files."""
        for machine in reversed(self.hub.machines):
            self.hub.type(machine, "/var/lib/dpkg/info/nefia.preinst upgrade")
            [program] = machine.root.glob("usr/lib/nefia/lib/*/site-packages/nefia")
            shutil.rmtree(program)
            shutil.copytree(self._checkout / "nefia", program)
            self.hub.type(machine, "/var/lib/dpkg/info/nefia.postinst configure 0")
            self._await_hub()
        self.check("the upgrade")

    def fail_over(self) -> None:
        hub = self.hub
        hub.type(hub.leader(), "nefia cluster transfer-leader")
        self.check("a switchover")
        hub.type(hub.leader(), "systemctl kill --signal=KILL nefia nefia-guard")
        self.check("a kill of the daemon and the guard")

    def take_the_name(self) -> None:
        """A standby gets a tunnel with the hub's name, and is then restarted."""
        hub, name = self.hub, self._tunnel
        leader = hub.leader()
        standby = next(each for each in hub.machines if each is not leader)
        key = f"wg genkey | wg set {name} private-key /dev/stdin"
        hub.type(standby, f"{ADD_LINK.format(name)}; {key}; wg show {name} public-key >/root/own")
        hub.type(standby, "systemctl restart nefia-guard nefia")

        def says_why() -> bool:
            members = leader.run("nefia", "cluster", "members", "-o", "json").stdout
            return f"this machine has a {name} of its own" in members

        at_leisure(says_why, "the standby is not eligible", SECONDS)
        hub.type(standby, f"wg show {name} public-key | cmp - /root/own && ip link delete {name}")
        at_leisure(lambda: not says_why(), "the standby is eligible again", SECONDS)

    def reboot(self, phase: Phase) -> None:
        """Docker starts last, as it does when its socket starts it."""
        hub = self.hub
        for machine in (machines := [*hub.machines]):
            hub.switch_off(machine)
            machine.host.run("sh", "-c", AS_AT_BOOT)
        for machine in machines:
            hub.switch_on(machine)
        if phase is Phase.INSTALLED:
            self._await_hub()
            leader = hub.leader()
            at_leisure(lambda: self._notices(leader), "status says that nothing filters", 20.0)
        for machine in machines:
            self._start_docker(machine)
        self.check("a reboot", phase)

    def _notices(self, machine: Machine) -> bool:
        is_this_version = self._checkout == ROOT
        return not is_this_version or "forwarding_unfiltered" in json.dumps(status_of(machine))

    def remove(self) -> None:
        self.hub.type(self.hub.machines[-1], "/root/prepare-host --remove")
        for machine in self.hub.machines:
            self.hub.type(machine, "dpkg --purge nefia")
            self.hub.type(machine, f"rm -rf /etc/nefia /etc/wireguard/{self._tunnel}.conf")
        self.check("the removal", Phase.REMOVED)


def _entry_of_package(image: Path) -> str:
    files = (Path(layer, DPKG_STATUS) for layer in str(image).split(":"))
    entries = next(filter(Path.exists, files)).read_text().split("\n\n")
    return next(f"{each}\n\n" for each in entries if each.startswith("Package: nefia\n"))


def _checkout_of(commit: str, directory: Path) -> Path:
    (tree := directory / commit).mkdir(exist_ok=True)
    archive = subprocess.check_output(("git", "archive", commit), cwd=ROOT)
    subprocess.run(("tar", "-x"), input=archive, cwd=tree, check=True)
    return tree


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.good_guest")
    parser.add_argument("--commit", help="try this version instead of the checkout")
    parser.add_argument("--from", dest="old", metavar="COMMIT", help="set up with it, and upgrade")
    options = parser.parse_args()
    os.environ["SYSTEMD_NSPAWN_API_VFS_WRITABLE"] = "network"  # Each machine has its own.
    with ExitStack() as stack:
        directory = stack.enter_context(scratch())
        checkout = _checkout_of(options.commit, directory) if options.commit else ROOT
        first = _checkout_of(options.old, directory) if options.old else checkout
        layers = (
            with_packages(RELEASE, "firewalls", INSTALL),
            image_of_checkout(RELEASE, directory, first),
        )
        image = Path(":".join(map(str, layers)))
        # After a kill of both the daemon and the guard, the kernel lists the silenced virtual IP
        # for some seconds more. The hub's watch would take that for a second owner.
        hub = stack.enter_context(Hub(directory, image, has_virtual_ip=False))
        trial = Trial(hub, stack, checkout, _entry_of_package(layers[1]))
        trial.set_up(names_tunnel=bool(options.old))
        if options.old:
            trial.upgrade()
        trial.fail_over()
        if checkout == ROOT:  # An earlier release would never say why.
            trial.take_the_name()
        hub.type(hub.machines[-1], "/root/prepare-host")
        trial.reboot(Phase.INSTALLED)
        trial.remove()
        trial.reboot(Phase.REBOOTED)
    print(f"{len(trial.violations)} violations")
    return bool(trial.violations)


if __name__ == "__main__":
    sys.exit(main())
