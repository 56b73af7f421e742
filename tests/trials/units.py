"""Every kind of fenced service under the shipped units, on three Debian machines with systemd.

    python -m tests.trials.units [--count 20] [TRIAL ...]

Run it as root, with mmdebstrap, systemd-nspawn and wireguard-go. The machines run this checkout
with the default timeouts: virtual IPs, a tunnel, three units and a command. Their cgroups are
watched from outside, and their frames from a client: no service may show on two machines at once.

`all_stopped` is the proof against split brain with every process of nefia frozen, and `stuck` with
a guard that cannot even be killed, which needs the freezer of cgroup v1. `flushed` measures the
overlap when nftables is flushed too. A trial named `without_...` takes one mechanism
away, and fails unless that shows.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from nefia.admin.client import AdminClient
from nefia.base.errors import NefiaError
from nefia.guard.linux import cgroups
from tests import DEVELOPMENT_LOCK, ROOT
from tests.lab.freezer import unkillable
from tests.lab.hosts import Host, Switch
from tests.lab.machines.nspawn import Machine
from tests.lab.patched import Patch, planted
from tests.lab.tunnels import new_pair, write_tunnel
from tests.manual.pages import blocks
from tests.opened import Opened
from tests.trials.lan_observer import PORT, TUNNEL, Observer, Sightings
from tests.waiting import at_leisure, repeating, until
from tools.debian_system import system

PACKAGES = "systemd-sysv,dbus,iproute2,python3,nftables,nginx-light,wireguard-tools,wireguard-go"
CODE = "opt/nefia"
SAMPLE_SECONDS = 0.002
CLUSTER = """
cluster:
  enabled: true
  node_id: {name}
  bind_addr: "{address}:9700"
  advertise_addr: "{address}:9700"
  peers: [{{id: node-1, address: "10.99.0.1:9700"}}]
"""
NGINX = next(each.text for each in blocks("docs/guides/systemd-units.md") if each.kind == "yaml")
V4, V6 = "10.99.0.10", "2001:db8::10"
OTHERS = r"""
  - {name: ip, kind: address, addresses: [10.99.0.10/24, "2001:db8::10/64"]}
  - {name: wg0, kind: wireguard, config: /etc/wireguard/wg0.conf}
  - name: stubborn
    kind: systemd
    unit: stubborn@a\x2db
    env: {PATH: "/opt/none", OWN: 'a "b" $c \d'}
  - {name: echo, kind: systemd, unit: echo}
  - name: hidden
    kind: command
    run: [sh, -c, "trap '' TERM; setsid -f env -i sleep infinity; exec sleep infinity"]
    stop_timeout: 200ms
"""
STUBBORN = r"stubborn@a\x2db.service"
FILES = {
    "usr/bin/nefia": """#!/usr/bin/python3
from nefia.cli import main
main()
""",
    "usr/lib/python3/dist-packages/nefia.pth": f"/{CODE}\n",
    # It ignores SIGTERM, asks to be restarted, and has systemd leave its other processes alone.
    "etc/systemd/system/stubborn@.service": """[Service]
ExecStart=sh -c 'PATH=/usr/bin; env > /run/stubborn.env; \\
  trap "" TERM; setsid -f sleep infinity; sleep infinity'
ExecStop=sh -c 'PATH=/usr/bin; sleep 0.6; touch /run/stopped-gracefully; kill -9 $MAINPID'
Restart=always
KillMode=process
""",
    "etc/systemd/system/echo.service": "[Service]\nExecStart=sleep infinity\n",
    "etc/systemd/system/echo.socket": "[Socket]\nListenStream=7\n",
}
CGROUPS = {
    "nginx": "nginx.service",
    "stubborn": "system-stubborn.slice/stubborn@*",
    "hidden": "nefia-guard.service/nefia-*/hidden-*",
}
"""The cgroup of each service's processes, below system.slice."""
ALL = {*CGROUPS, V4, V6, TUNNEL}
LIFETIME_SECONDS = 4.0
"""A virtual IP has a lifetime of 3 s, and the kernel may take another second to remove it."""
INTO_THE_TUNNEL = """
import socket, time
sender = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
for _ in range(2_000_000):
    time.sleep(0.01)
    try:
        sender.sendto(b"", ("10.77.0.11", 9))
    except OSError:
        pass
"""
"""Each machine sends into its tunnel whenever it has one, so that a tunnel that is up shows."""
KILLING_SYSTEMCTL = """#!/bin/sh
if [ "$1" = daemon-reload ] && [ -e /var/lib/nefia/kill-at-reload ]; then
    /usr/bin/systemctl start nginx
    rm /var/lib/nefia/kill-at-reload
    exec /usr/bin/systemctl kill --signal=KILL nefia
fi
exec /usr/bin/systemctl "$@"
"""
"""Starts nginx and kills the daemon, in place of the daemon's next `daemon-reload`."""


class Site(Opened):
    """Three machines that run the services."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.lasted: dict[str, list[float]] = defaultdict(list)
        """The seconds that each service kept running after each fault."""

    def open(self, stack: ExitStack) -> None:
        image = system("bookworm", f"--include={PACKAGES}")
        software = self._software()
        switch = stack.enter_context(Switch())
        layers = Path(f"{software}:{image}")
        self.machines = [
            stack.enter_context(
                Machine(layers, self._directory, f"node-{n}", switch, f"10.99.0.{n}")
            )
            for n in (1, 2, 3)
        ]
        stack.push(self._show_journals)
        self._add_client(stack.enter_context(Host()), switch)
        first, *others = self.machines
        for machine in self.machines:
            until(lambda m=machine: is_active(m, "nginx"), "Debian has started nginx")
            configure(machine, NGINX + OTHERS)
        first.run("nefia", "cluster", "init")
        for machine in self.machines:
            machine.run("systemctl", "enable", "--now", "nefia")
        for machine in others:
            peer = ("--id", machine.name, "--addr", f"{machine.address}:9700")
            first.run("nefia", "cluster", "add-peer", "--forward", *peer)

    def _add_client(self, client: Host, switch: Switch) -> None:
        """The tunnel uses the machines' own addresses, so no virtual IP's lease silences it."""
        switch.plug_in(client, "10.99.0.100/24")
        client.run("ip", "address", "add", "2001:db8::1100/64", "dev", "eth0", "nodad")
        hub, remote = new_pair(), new_pair()
        self._by_mac = {}
        for n, machine in enumerate(self.machines, 1):
            machine.host.run("ip", "address", "add", f"2001:db8::1{n}/64", "dev", "eth0", "nodad")
            self._by_mac[machine.host.run("ip", "-brief", "link", "show", "eth0").split()[2]] = (
                machine
            )
            write_tunnel(
                machine.root / "etc/wireguard",
                {"PrivateKey": hub.private, "ListenPort": PORT, "Address": "10.77.0.1/24"},
                {
                    "PublicKey": remote.public,
                    "AllowedIPs": "10.77.0.11",
                    "Endpoint": "10.99.0.100:1",
                },
            )
            machine.host.keep(sys.executable, "-c", INTO_THE_TUNNEL)
        file = write_tunnel(
            self._directory / "client",
            {"PrivateKey": remote.private, "ListenPort": 1, "Address": "10.77.0.11/24"},
            {"PublicKey": hub.public, "AllowedIPs": "10.77.0.1"},
        )
        client.run("wg-quick", "up", str(file))
        self._observer = Observer(client, [V4, V6])

    def _software(self) -> Path:
        """Build a layer above Debian with nefia, its units and the units that it runs."""
        root = self._directory / "software"
        needs = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--root-user-action=ignore")
        options = ("--python-version=3.11", "--only-binary=:all:", "--target", root / CODE)
        locked = ("--constraint", DEVELOPMENT_LOCK)
        subprocess.run([*pip, *options, *locked, *needs], check=True)
        shutil.copytree(ROOT / "nefia", root / CODE / "nefia")
        shipped = {
            f"etc/systemd/system/{p.name}": for_debian(p.read_text())
            for p in ROOT.glob("packaging/*.service")
        }
        for name, text in (FILES | shipped).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        (root / "usr/bin/nefia").chmod(0o755)
        (root / "etc/nefia").mkdir()
        return root

    def _show_journals(self, _kind, error, _trace) -> None:
        for machine in self.machines if error else ():
            with suppress(AssertionError):
                shown = machine.run("journalctl", "-n", "50", "-o", "short-precise").stdout
                print(f"=== {machine.name}\n{shown}")

    def settled(self) -> tuple[Machine, Machine]:
        """Return the leader and a follower, once only the leader runs services and all are
        eligible."""

        def found() -> tuple[Machine, Machine] | None:
            statuses = {machine: call(machine, "status") for machine in self.machines}
            for status in statuses.values():
                if not status or not status["healthy"]:
                    return None
                if status["evidence"]["fitness"]["fitness"] == "unfit":
                    return None
            for machine, status in statuses.items():
                runs = {each["state"] for each in status["services"]} == {"running"}
                if runs and all(self.holders(name) == [machine] for name in CGROUPS):
                    return machine, next(each for each in self.machines if each is not machine)
            return None

        return at_leisure(found, "one node runs all services", 120)

    def holders(self, service: str) -> list[Machine]:
        """Check twice, because one pass could see a service both before and after its move."""
        first = [machine for machine in self.machines if runs(machine, service)]
        return [machine for machine in first if runs(machine, service)]

    def fail_over(self, fault, then_wait: float = 0.2) -> dict[str, float]:
        """Return for each service the seconds from its last sign on the old leader to its first on
        the new one. A negative gap is a split brain."""
        old, _ = self.settled()
        seen = Sightings()

        def sample() -> None:
            for name in CGROUPS:
                seen.add({(name, each): [time.time()] * 2 for each in self.holders(name)})

        def has_all(part) -> bool:
            frames = self._observer.read().items()
            seen.add({(name, self._by_mac[mac]): times for (name, mac), times in frames})
            return part(old).keys() == ALL

        self._observer.read()
        with repeating(sample, SAMPLE_SECONDS):
            until(lambda: has_all(seen.on), "all services show on the leader", pause=0.1)
            with fault(old):
                began = time.time()
                until(lambda: has_all(seen.elsewhere), "all show on a successor", pause=0.1)
                time.sleep(then_wait)
                has_all(seen.on)
                last, first = seen.on(old), seen.elsewhere(old)
        for name in ALL:
            self.lasted[name].append(max(0.0, last[name] - began))
        return {name: first[name] - last[name] for name in ALL}

    @contextmanager
    def without(self, *patches: Patch) -> Iterator[None]:
        """Within the block, all machines run nefia with these changes."""
        self._install({patch.file: planted(patch) for patch in patches})
        yield
        self._install({patch.file: (ROOT / patch.file).read_text() for patch in patches})

    def _install(self, files: dict[str, str]) -> None:
        for machine in self.machines:
            machine.run("systemctl", "stop", "nefia", "nefia-guard")
        for machine in self.machines:
            for name, text in files.items():
                workdir = (
                    f"etc/systemd/system/{Path(name).name}"
                    if "packaging" in name
                    else f"{CODE}/{name}"
                )
                (machine.root / workdir).write_text(for_debian(text))
            machine.run("sh", "-c", "systemctl daemon-reload && systemctl start nefia")


def for_debian(unit: str) -> str:
    return unit.replace("/usr/local/bin/nefia", "/usr/bin/nefia")


def configure(machine: Machine, services: str) -> None:
    cluster = CLUSTER.format(name=machine.name, address=machine.address)
    (machine.root / "etc/nefia/nefia.yaml").write_text(cluster + services)


def call(machine: Machine, action: str, **params):
    with suppress(NefiaError), AdminClient(machine.root / "var/lib/nefia/admin.sock") as client:
        return client.call(action, timeout=5, **params)
    return None


def system_slice(machine: Machine) -> Path:
    return machine._group / "payload/system.slice"


def runs(machine: Machine, service: str) -> bool:
    with suppress(OSError):  # A cgroup has gone while it was listed.
        return any(map(cgroups.is_populated, system_slice(machine).glob(CGROUPS[service])))
    return False


def is_active(machine: Machine, unit: str) -> bool:
    return machine.run("systemctl", "is-active", unit, check=False).returncode == 0


def prop(machine: Machine, unit: str, name: str) -> str:
    return machine.run("systemctl", "show", "--value", f"--property={name}", unit).stdout.strip()


def service(machine: Machine, name: str) -> dict:
    return next(each for each in call(machine, "status")["services"] if each["name"] == name)


def signal_nefia(machine: Machine, number: signal.Signals, units: str = "nefia*") -> None:
    """Signal the daemon, the guard, their helpers and the fence units, but not the guard's
    services."""
    for procs in list(system_slice(machine).glob(f"{units}.service/cgroup.procs")):
        with suppress(OSError):
            for pid in procs.read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), number)


@contextmanager
def frozen(machine: Machine) -> Iterator[None]:
    """The guard that systemd starts next could clean up, so it is kept from starting."""
    hold = machine.root / "etc/systemd/system/nefia-guard.service.d/hold.conf"
    hold.parent.mkdir(exist_ok=True)
    hold.write_text("[Service]\nRestart=no\n")
    machine.run("systemctl", "daemon-reload")
    signal_nefia(machine, signal.SIGSTOP)
    yield
    hold.unlink()
    signal_nefia(machine, signal.SIGCONT)
    machine.run("sh", "-c", "systemctl daemon-reload && systemctl start nefia-guard")


@contextmanager
def daemon_frozen(machine: Machine) -> Iterator[None]:
    signal_nefia(machine, signal.SIGSTOP, "nefia")
    yield
    signal_nefia(machine, signal.SIGCONT, "nefia")


def main_process(machine: Machine, unit: str) -> int:
    """Return its PID as this namespace sees it."""
    inner = prop(machine, unit, "MainPID")
    for pid in cgroups.members(system_slice(machine) / f"{unit}.service"):
        with suppress(OSError):
            status = Path(f"/proc/{pid}/status").read_text()
            if re.search(rf"^NSpid:.*\s{inner}$", status, re.MULTILINE):
                return pid
    raise AssertionError(f"{unit} does not run")


@contextmanager
def guard_stuck(machine: Machine) -> Iterator[None]:
    """Nothing confirms that the services are gone, so the old leader must not say so."""
    with unkillable(main_process(machine, "nefia-guard")):
        yield
        status = call(machine, "status")
        assert {each["state"] for each in status["services"]} == {"stopping"}, status
        named = re.search("fencing has failed, and (.*?) may still run", status["warning"])
        assert named, status
        assert {*named[1].split(", ")} == {each["name"] for each in status["services"]}, status
        assert machine.run("nefia", "cluster", "status", "--check", check=False).returncode


@contextmanager
def guard_and_daemon_stuck(machine: Machine) -> Iterator[None]:
    with unkillable(*(main_process(machine, unit) for unit in ("nefia-guard", "nefia"))):
        yield


def killed(units: str):
    @contextmanager
    def fault(machine: Machine) -> Iterator[None]:
        signal_nefia(machine, signal.SIGKILL, units)
        yield

    return fault


def report(site: Site, fault, count: int, then_wait: float = 0.2, may_overlap=()) -> None:
    site.lasted.clear()
    rounds = [site.fail_over(fault, then_wait) for _ in range(count)]
    for name in sorted(ALL):
        gaps = [each[name] * 1000 for each in rounds]
        lasted = [seconds * 1000 for seconds in site.lasted[name]]
        print(
            f"  {name}: silent before its successor {sum(gap > 0 for gap in gaps)} of {count} "
            f"times, with a gap of {min(gaps):.0f} to {max(gaps):.0f} ms; silent "
            f"{statistics.median(lasted):.0f} ms after the fault in the median, "
            f"{max(lasted):.0f} ms at most"
        )
    assert all(each[name] > 0 for each in rounds for name in ALL - {*may_overlap}), rounds


def overlaps(site: Site, fault) -> set[str]:
    return {name for name, gap in site.fail_over(fault).items() if gap < 0}


# The trials.


def all_stopped(site: Site, count: int) -> None:
    since = f"--since=@{time.time():.6f}"
    report(site, frozen, count)
    for machine in site.machines:
        journal = machine.run("journalctl", since, f"--unit={STUBBORN}").stdout
        assert "to main process" not in journal, "it was killed by the slow way, systemctl kill"


def stuck(site: Site, count: int) -> None:
    """The wait lets a unit with Restart= come back, if its gate is still open."""
    report(site, guard_stuck, count, then_wait=0.5)


def stuck_with_daemon(site: Site, count: int) -> None:
    report(site, guard_and_daemon_stuck, count, then_wait=0.5)


def flushed(site: Site, count: int) -> None:
    """Without nftables, the virtual IPs answer until they expire. A negative gap is the overlap."""

    @contextmanager
    def fault(machine: Machine) -> Iterator[None]:
        with frozen(machine):
            machine.host.run("nft", "flush", "ruleset")
            yield

    # wireguard-go dies with the guard. A tunnel in the kernel has only nftables.
    in_kernel = [TUNNEL] if Path("/sys/module/wireguard").exists() else []
    report(site, fault, max(1, count // 2), LIFETIME_SECONDS, [V4, V6, *in_kernel])
    assert max(site.lasted[V4] + site.lasted[V6]) <= LIFETIME_SECONDS


def daemon_stopped(site: Site, count: int) -> None:
    report(site, daemon_frozen, max(1, count // 4))


def daemon_killed(site: Site, count: int) -> None:
    """The guard's proof lets the successor start at once."""
    report(site, killed("nefia"), max(1, count // 4))


def all_killed(site: Site, count: int) -> None:
    report(site, killed("nefia*"), max(1, count // 4))


def planned(site: Site, _count: int) -> None:
    """nginx serves on the new leader, and the old one has stopped its units gracefully."""
    old, new = site.settled()
    old.run("rm", "-f", "/run/stopped-gracefully")

    @contextmanager
    def transfer(machine: Machine) -> Iterator[None]:
        machine.run("nefia", "cluster", "transfer-leader", "--to", new.name)
        yield

    assert not overlaps(site, transfer)
    get = f"import urllib.request as r; print(r.urlopen('http://{new.address}').read())"
    assert "Welcome to nginx" in old.run("python3", "-c", get).stdout
    old.run("test", "-e", "/run/stopped-gracefully")
    assert old.run("ls", "/run/nefia-units").stdout == ""
    assert old.run("systemctl", "list-jobs", "--no-legend").stdout == ""
    assert old.run("systemctl", "list-units", "--no-legend", "--all", "nefia-fence-*").stdout == ""
    environment = new.run("cat", "/run/stubborn.env").stdout.splitlines()
    assert {'OWN=a "b" $c \\d', f"NEFIA_TERM={call(new, 'status')['term']}"} <= set(environment)


def gate(site: Site, _count: int) -> None:
    """Neither an operator nor a connection starts a unit on a follower, but both do on the
    leader.
    """
    leader, follower = site.settled()
    follower.run("systemctl", "start", "nginx", "echo.socket")
    assert not is_active(follower, "nginx")
    assert "only the leader" in follower.run("journalctl", "-u", "nginx").stdout
    follower.run("bash", "-c", "echo > /dev/tcp/127.0.0.1/7")
    at_leisure(lambda: prop(follower, "echo.socket", "ActiveState") == "failed", "it gives up")
    assert not is_active(follower, "echo")
    leader.run("systemctl", "restart", "nginx")
    before = prop(leader, STUBBORN, "MainPID")
    leader.run("systemctl", "kill", "--signal=KILL", STUBBORN)
    at_leisure(lambda: prop(leader, STUBBORN, "MainPID") not in ("0", before), "Restart=")
    time.sleep(2)
    assert [service(leader, name)["failures"] for name in ("web", "stubborn")] == [0, 0]
    leader.run("systemctl", "stop", "nginx")
    at_leisure(lambda: "is inactive" in (service(leader, "web")["error"] or ""), "it has failed")
    site.settled()
    leader.run("nefia", "cluster", "transfer-leader", "--to", follower.name)
    assert site.settled()[0] is follower
    assert is_active(follower, "echo.socket")
    follower.run("systemctl", "stop", "echo.socket")


def revert_nginx(machine: Machine, then: str = "true") -> None:
    """The daemon may write the gate again before systemctl has removed its directory."""
    done = machine.run("sh", "-c", f"/usr/bin/systemctl revert nginx 2>&1 && {then}", check=False)
    assert done.returncode == 0 or "Directory not empty" in done.stdout, done


def revert(site: Site, _count: int) -> None:
    """A removed gate comes back. A unit whose gate is reset, or that is masked, is refused."""
    _, follower = site.settled()
    revert_nginx(follower, then="systemctl start nginx")
    at_leisure(lambda: not runs(follower, "nginx"), "it is stopped")
    fitness = lambda: call(follower, "status")["evidence"]["fitness"]  # noqa: E731
    later = follower.root / "etc/systemd/system/nginx.service.d/zzz.conf"
    later.write_text("[Service]\nExecCondition=\n")
    follower.run("sh", "-c", "systemctl daemon-reload; systemctl start nginx", check=False)
    at_leisure(lambda: "gate-was-reset" in prop(follower, "nginx", "Requires"), "it is refused")
    at_leisure(lambda: not runs(follower, "nginx"), "it is stopped")
    follower.run("systemctl", "stop", "nefia")
    assert "gate-was-reset" in follower.run("sh", "-c", "! systemctl start nginx 2>&1").stdout
    assert not runs(follower, "nginx")
    follower.run("systemctl", "start", "nefia")
    at_leisure(lambda: "resets ExecCondition=" in (fitness()["unfit_because"] or ""), "it says so")
    later.unlink()
    follower.run("systemctl", "mask", "nginx")
    at_leisure(lambda: "is masked" in (fitness()["unfit_because"] or ""), "it says so")
    follower.run("systemctl", "unmask", "nginx")
    at_leisure(lambda: "gate-was-reset" not in prop(follower, "nginx", "Requires"), "it may start")


def killed_at_daemon_reload(site: Site, _count: int) -> None:
    """The daemon dies when it has written a gate, and the next daemon finds the file up to date."""
    _, follower = site.settled()
    wrapper = follower.root / "usr/local/bin/systemctl"
    wrapper.write_text(KILLING_SYSTEMCTL)
    wrapper.chmod(0o755)
    flag = follower.root / "var/lib/nefia/kill-at-reload"
    flag.touch()
    revert_nginx(follower)
    at_leisure(lambda: not flag.exists(), "the daemon has been killed")
    wrapper.unlink()
    at_leisure(lambda: "nefia-units" in prop(follower, "nginx", "ExecCondition"), "it is gated")
    at_leisure(lambda: not runs(follower, "nginx"), "it is stopped")
    follower.run("systemctl", "start", "nginx")
    assert not is_active(follower, "nginx")


def timer(site: Site, _count: int) -> None:
    """A unit that stays active is named for as long as a timer is meant to run it."""
    _, follower = site.settled()
    units = follower.root / "etc/systemd/system"
    (units / "echo.timer").write_text("[Timer]\nOnCalendar=yearly\n")
    remains = units / "echo.service.d/remains.conf"
    remains.write_text("[Service]\nRemainAfterExit=yes\n")
    follower.run("sh", "-c", "systemctl daemon-reload && systemctl start echo.timer")
    warning = "echo.service does not run on the schedule of echo.timer"

    def warns() -> bool:
        checked = follower.run("sh", "-c", "nefia cluster status --check 2>&1", check=False)
        return checked.returncode != 0 and warning in " ".join(checked.stdout.split())

    at_leisure(warns, "the status warns")
    assert warning in follower.run("sh", "-c", "nefia config check 2>&1").stdout
    follower.run("systemctl", "stop", "echo.timer")
    at_leisure(lambda: not warns(), "the warning ends")
    remains.unlink()
    follower.run("systemctl", "daemon-reload")


def reboot(site: Site, _count: int) -> None:
    """The leader switches over at shutdown, and comes back without its enabled nginx."""
    leader, _ = site.settled()
    began = time.monotonic()
    leader.run("systemctl", "reboot", check=False)
    leader.await_shutdown()
    print(f"  the shutdown took {time.monotonic() - began:.1f} s")
    leader.boot()
    site.settled()
    journal = leader.run("journalctl", "-b", "-u", "nginx").stdout
    assert "only the leader" in journal, journal
    assert "Started nginx" not in journal, journal


def reload(site: Site, _count: int) -> None:
    leader, follower = site.settled()
    assert "has been reloaded" in follower.run("nefia", "service", "reload", "web").stdout
    assert "Reloaded nginx" in leader.run("journalctl", "-u", "nginx").stdout
    assert "no ExecReload=" in follower.run("nefia", "service", "reload", "echo").stdout
    assert "nothing to reload" in follower.run("nefia", "service", "reload", "hidden").stdout
    assert not (leader.root / "usr/bin/kill").exists()
    leader.run("systemctl", "reload", "nefia")
    for each in call(leader, "status")["services"]:
        lacking = [
            (it["by"], it["state"]) for it in each["detail"]["fencing"] if it["state"] != "ok"
        ]
        assert lacking == ([("lifetime", "too_slow")] if each["kind"] == "address" else []), each


def broken(site: Site, _count: int) -> None:
    """The error of a unit that does not start quotes the cause from its journal."""
    leader, _ = site.settled()
    mistake = leader.root / "etc/nginx/conf.d/mistake.conf"
    mistake.write_text("garbage on;\n")
    leader.run("nefia", "service", "restart", "web")
    said = lambda: service(leader, "web")["error"] or ""  # noqa: E731
    at_leisure(lambda: 'unknown directive "garbage"' in said(), "the error names the cause")
    mistake.unlink()


def reconfigure(site: Site, _count: int) -> None:
    """A unit that is no longer a service is restored, and nginx as a command says why it fails."""
    site.settled()
    run = "[nginx, -g, 'daemon off; error_log /opt/nginx.log;']"  # The sandbox protects /opt.
    command = f"services: [{{name: web, kind: command, run: {run}}}]"
    for services in (command, "", NGINX + OTHERS):
        for machine in site.machines:
            configure(machine, services)
            machine.run("systemctl", "reload", "nefia")
        if services == command:
            listed = lambda: machine.run("nefia", "service", "list", check=False).stdout  # noqa: B023, E731
            at_leisure(lambda: "sandbox of nefia-guard.service" in listed(), "the hint")  # noqa: B023
        if services != NGINX + OTHERS:
            gates = "etc/systemd/system/*.service.d/zz-nefia.conf"
            for each in site.machines:
                at_leisure(lambda m=each: not list(m.root.glob(gates)), "the gates are gone")  # noqa: B023
    site.settled()


def without_nftables(site: Site, _count: int) -> None:
    accept = Patch("nefia/guard/linux/nftables.py", "_verdict(_DROP)", "_verdict(_ACCEPT)")
    with site.without(accept):
        assert overlaps(site, frozen) >= {V4, V6}


def without_kill_timer(site: Site, _count: int) -> None:
    with site.without(Patch("nefia/guard/loop.py", "self._kill_timer.set(when)", "pass")):
        assert overlaps(site, frozen) == set(CGROUPS)


def without_watchdog(site: Site, _count: int) -> None:
    """The daemon makes up for it even in its sandbox, unless it is stuck too."""
    with site.without(NO_WATCHDOG):
        assert not overlaps(site, guard_stuck)
        assert overlaps(site, guard_and_daemon_stuck) == set(CGROUPS)


def without_closing_the_gate(site: Site, _count: int) -> None:
    """A unit that is only killed restarts, since the stuck guard keeps its lock."""
    only_kills = Patch(SYSTEMD, "    unit.close_gate()\n    unit.fence()", "    unit.fence()")
    no_stop = Patch("nefia/guard/watchdog.py", "        if units:", "        if False:")
    with site.without(only_kills, no_stop):
        assert overlaps(site, guard_and_daemon_stuck) == {"stubborn"}


def without_fence_unit(site: Site, _count: int) -> None:
    with site.without(Patch(SYSTEMD, "            _fence_unit(unit),\n", ""), NO_WATCHDOG):
        assert overlaps(site, frozen) == {"nginx", "stubborn"}


def without_binds_to(site: Site, _count: int) -> None:
    with site.without(Patch(SYSTEMD, 'f"BindsTo={guard}", ', ""), NO_WATCHDOG):
        assert overlaps(site, frozen) == {"nginx", "stubborn"}


def without_cgroup_kill(site: Site, _count: int) -> None:
    """Even without the fence unit, a guard that runs ends a unit in time."""
    no_fence = Patch(SYSTEMD, "            _fence_unit(unit),\n", "")
    with site.without(no_fence):
        assert not overlaps(site, daemon_frozen)
    no_kill = Patch("nefia/guard/linux/cgroups.py", '_write(group / "cgroup.kill", b"1")', "pass")
    with site.without(no_fence, no_kill):
        assert "stubborn" in overlaps(site, daemon_frozen)
        for machine in site.machines:
            machine.run("systemctl", "kill", "--signal=KILL", "nefia-guard", STUBBORN, check=False)


def without_guard_unit(site: Site, _count: int) -> None:
    """systemd empties the cgroup of a guard that has died."""
    spares = Patch("packaging/nefia-guard.service", "KillMode=mixed", "KillMode=process")
    with site.without(spares, NO_WATCHDOG):
        assert overlaps(site, frozen) == {"hidden"}


def without_gate(site: Site, _count: int) -> None:
    with site.without(Patch("nefia/services/systemd_units.py", "exit 1; }}", "exit 0; }}")):
        _, follower = site.settled()
        follower.run("systemctl", "start", "nginx")
        assert len(site.holders("nginx")) == 2


NO_WATCHDOG = Patch(
    "nefia/guard/watchdog.py", "        self._is_wanted = True\n", "        return\n"
)
SYSTEMD = "nefia/guard/kinds/systemd.py"
TRIALS = {
    each.__name__: each
    for each in (
        *(planned, gate, reload, all_stopped, flushed, daemon_stopped, daemon_killed, all_killed),
        *(stuck, stuck_with_daemon, without_watchdog, without_closing_the_gate),
        *(
            revert,
            killed_at_daemon_reload,
            timer,
            broken,
            reboot,
            reconfigure,
            without_kill_timer,
            without_fence_unit,
            without_binds_to,
        ),
        *(without_cgroup_kill, without_guard_unit, without_gate, without_nftables),
    )
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.units")
    parser.add_argument("trials", nargs="*", metavar="TRIAL", help=", ".join(TRIALS))
    parser.add_argument("--count", type=int, default=20, help="failovers with all stopped")
    options = parser.parse_args()
    trials = [TRIALS[name] for name in options.trials or TRIALS]
    with tempfile.TemporaryDirectory(prefix="nefia-units-") as name, Site(Path(name)) as site:
        for trial in trials:
            print(trial.__name__, flush=True)
            trial(site, options.count)
    print("All passed.")


if __name__ == "__main__":
    main()
