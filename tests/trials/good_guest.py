"""The steps of a hub's life under the shipped units, on machines that do other things.

After each step, only what the manual lists may have changed, and the same ways must be open. Each
machine runs Debian's dockerd, which makes its own rules. The container is a stand-in: a network
namespace on Docker's bridge.
"""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

from tests import ROOT
from tests.lab import faults
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Host
from tests.lab.machines.images import image_of, with_packages
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import VIRTUAL_IP, YAML, first_config
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.trials.busy_hosts import (
    ADD_LINK,
    CONTAINER,
    OWN_NETWORK,
    SECOND_NETWORK,
    SERVER,
    Surroundings,
)
from tests.trials.firewalls import INSTALL
from tests.trials.host_record import Phase
from tests.waiting import at_leisure

NAME = "vpn.example.com"
SECONDS = 180.0
DPKG_STATUS = "var/lib/dpkg/status"
OWN_UNIT = f"""
[Unit]
Before=nefia-guard.service nefia.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={OWN_NETWORK}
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


def image_with_docker(debian: str, directory: Path, commit: str | None = None) -> Path:
    """Return the image for a `GuestHub`. It has the nefia of `commit`, or of this checkout."""
    docker = with_packages(debian, "firewalls", INSTALL)
    nefia = image_of(debian, directory, commit)
    # Docker's layer hides the package's entry in dpkg's database.
    both = directory / "both"
    (both / DPKG_STATUS).parent.mkdir(parents=True)
    (both / DPKG_STATUS).write_text((docker / DPKG_STATUS).read_text() + _entry_of_package(nefia))
    return Path(f"{both}:{docker}:{nefia}")


def _entry_of_package(image: Path) -> str:
    files = (Path(layer, DPKG_STATUS) for layer in str(image).split(":"))
    entries = next(filter(Path.exists, files)).read_text().split("\n\n")
    return next(f"{each}\n\n" for each in entries if each.startswith("Package: nefia\n"))


class GuestHub:
    """Adds three busy machines and a laptop to an empty site on the manual's network."""

    tunnel = "wg1"

    def __init__(self, site: Site) -> None:
        self.site = site
        self.laptop = site.add_host(100)
        self.around = Surroundings(site)
        self._containers: dict[NspawnMachine, Host] = {}
        # A new network namespace inherits the value of the first.
        site.at_boot(lambda machine: machine.host.run("sysctl", "-qw", "net.ipv4.ip_forward=0"))
        for _ in range(3):
            self._furnish(site.add_machine())

    def _furnish(self, machine: NspawnMachine) -> None:
        self.around.write_own_network(machine)
        machine.write("etc/systemd/system/own-network.service", OWN_UNIT)
        shutil.copy(ROOT / "scripts/prepare-host", machine.root / "root")
        # Docker's layer hides the package's account.
        machine.run("/var/lib/dpkg/info/nefia.postinst", "configure")
        machine.run("systemctl", "enable", "--now", "own-network")
        self._containers[machine] = container = self.site.add(Host())
        listen(container)
        self._start_docker(machine)
        way = {"a container to the second network": lambda: connects(container, SERVER)}
        open_ways = self.around.record(machine, way)
        assert len(open_ways) == 3, open_ways

    def _start_docker(self, machine: NspawnMachine) -> None:
        machine.type("systemctl start own-network docker")
        container = self._containers[machine]
        # After a power loss, the kernel removes the former pair only some time later.
        container.run("ip", "link", "delete", "eth0", check=False)
        link = f"veth-container master docker0 up type veth peer eth0 netns {container.pid}"
        machine.host.run("ip", "link", "add", *link.split())
        container.run("ip", "address", "add", f"{CONTAINER}/16", "dev", "eth0")
        container.run("sh", "-c", "ip link set eth0 up; ip route add default via 172.17.0.1")

    def check(self, step: str, phase: Phase = Phase.INSTALLED) -> None:
        if phase is Phase.INSTALLED:
            self._await_hub()
        self.around.check(step, phase, tunnel=self.tunnel)

    def _await_hub(self) -> None:
        at_leisure(lambda: connects(self.laptop, SERVER), "the laptop is served", SECONDS)

    def set_up(self) -> None:
        first, *others = self.site.machines
        first.write(YAML, first_config(PATIENT))
        first.type(CERTIFICATE)
        first.type(SETUP)
        joins = json.loads((first.root / "root/setup.json").read_text())["join"]
        for machine in others:
            machine.type(joins[machine.node_id])
        assert [each.stem for each in first.root.glob("etc/wireguard/*.conf")] == [self.tunnel]
        first.type("nefia tunnel add laptop --output /root/wg0.conf")
        text = (first.root / "root/wg0.conf").read_text().replace(NAME, VIRTUAL_IP)
        (file := self.site.directory / "wg0.conf").write_text(text)
        self.laptop.run("wg-quick", "up", str(file))
        self.client = self.site.add_client(SERVER, 80, on=self.laptop)
        self.check("the set-up")

    def upgrade(self) -> None:
        """Run the package's own scripts around the change of its files."""
        for machine in reversed(self.site.machines):
            machine.type("/var/lib/dpkg/info/nefia.preinst upgrade")
            [program] = machine.root.glob("usr/lib/nefia/lib/*/site-packages/nefia")
            shutil.rmtree(program)
            shutil.copytree(ROOT / "nefia", program)
            machine.type("/var/lib/dpkg/info/nefia.postinst configure 0")
            self._await_hub()
        self.check("the upgrade")

    def fail_over(self) -> None:
        self.site.leader().type("nefia cluster transfer-leader")
        self.check("a switchover")
        # Unlike `faults.kill_with_guard`, this leaves no watchdog that could clean up.
        self.site.leader().type("systemctl kill --signal=KILL nefia nefia-guard")
        self.check("a kill of the daemon and the guard")

    def take_the_name(self) -> None:
        """A standby gets a tunnel with the hub's name, and is then restarted."""
        name = self.tunnel
        leader = self.site.leader()
        standby = self.site.others(leader)[0]
        key = f"wg genkey | wg set {name} private-key /dev/stdin"
        standby.type(f"{ADD_LINK.format(name)}; {key}; wg show {name} public-key >/root/own")
        standby.type("systemctl restart nefia-guard nefia")

        def says_why() -> bool:
            members = leader.ok("cluster", "members", "-o", "json")
            return f"this machine has a {name} of its own" in members

        at_leisure(says_why, "the standby is not eligible", SECONDS)
        standby.type(f"wg show {name} public-key | cmp - /root/own && ip link delete {name}")
        at_leisure(lambda: not says_why(), "the standby is eligible again", SECONDS)

    def reboot(self, phase: Phase) -> None:
        """Docker starts last, as it does when its socket starts it."""
        with ExitStack() as outage:
            for machine in self.site.machines:
                outage.enter_context(faults.power_loss(machine))
        if phase is Phase.INSTALLED:
            self._await_hub()
            leader = self.site.leader()
            assert "nefia_isolation/ipv4" in leader.host.run("nft", "list", "tables")
        for machine in self.site.machines:
            self._start_docker(machine)
        self.check("a reboot", phase)

    def remove(self) -> None:
        self.site.observer.check()  # The history is about to be deleted.
        self.client.leave(because="nefia is removed")
        self.site.machines[-1].type("/root/prepare-host --remove")
        for machine in self.site.machines:
            machine.type("dpkg --purge nefia")
            machine.type(f"rm -rf /etc/nefia /etc/wireguard/{self.tunnel}.conf")
        self.check("the removal", Phase.REMOVED)
