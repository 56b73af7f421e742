"""Three Debian machines form a hub, go through faults and a rolling upgrade: `nox -s machines`.

    python -m tests.trials.machines [--from COMMIT] [--release NAME] [--packages EARLIER LATER]

As root. Each machine has a systemd of its own (`nspawn`). The hub is made of the package of an
earlier commit, as README.md says, and upgraded to this one by the playbook of docs/upgrading.md.
A remote host pings it through its tunnel all the while, and changes go on, of which no acknowledged
one may be lost. No two machines may have the virtual IP at once. What is typed on the
machines is printed with the time since they had booted.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from attrs import frozen

from nefia.admin import SOCKET_NAME
from nefia.admin.why import degradations
from nefia.cli.drill.observers import Pusher, Watch, node_at
from nefia.cli.node_client import NodeClient
from tests.end_to_end.floating import on_one_host
from tests.end_to_end.nspawn import LOOK_SECONDS, Machine, base_image
from tests.end_to_end.tunnels import HUB_IN_TUNNEL, PORT, Ping, longest_gap, new_pair, write_tunnel
from tests.hosts import Host, Switch
from tests.manual.pages import blocks, program
from tests.opened import Opened
from tests.waiting import until
from tools.debian_package import ROOT, build

VIRTUAL_IP = "10.99.0.10"
QUEUE = "machines"
LATE_SECONDS = 3.0
"""After its systemd has started nefia, a machine gets its address."""
SETTLE_SECONDS = 2.0
[_CLUSTER] = [block.text for block in blocks("README.md") if block.text.startswith("cluster:")]
[_SERVICES] = [block.text for block in blocks("docs/wireguard.md") if "hub-address" in block.text]
CONFIG = _CLUSTER + _SERVICES.replace("192.0.2.10", "10.99.0.10")
"""With a tunnel's file of its own, since an earlier release has no `nefia tunnel init`."""


class Hub(Opened):
    """Three machines, and a remote host that knows the virtual IP and the hub's key."""

    def __init__(self, directory: Path, release: str) -> None:
        self._directory, self._release = directory, release
        self.machines: list[Machine] = []

    def open(self, stack: ExitStack) -> None:
        image = base_image(self._release)
        switch = stack.enter_context(Switch())
        for n in (1, 2, 3):
            machine = Machine(image, self._directory, f"node-{n}", switch, f"10.99.0.{n}")
            self.machines.append(stack.enter_context(machine))
        self.remote = stack.enter_context(Host())
        switch.plug_in(self.remote, "10.99.0.100/24")
        self._began = time.monotonic()
        stack.enter_context(self._journals_on_failure())
        stack.enter_context(on_one_host({m.name: m.host for m in self.machines}, VIRTUAL_IP))

    @contextmanager
    def _journals_on_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            for machine in self.machines:
                with suppress(AssertionError):  # it is off
                    self.type(machine, "journalctl -u nefia -u nefia-guard -n 200 -o short-unix")
            raise

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:7.1f} s  {text}", flush=True)

    def type(self, machine: Machine, command: str, *, shows: bool = True) -> str:
        """A line as an operator types it. Raises AssertionError if it fails."""
        self.say(f"{machine.name}# {command}")
        done = machine.run("sh", "-c", f"exec 2>&1; {command}")
        if shows:
            for line in done.stdout.splitlines():
                print(f"{'':11}{line}", flush=True)
        return done.stdout

    def ways(self) -> list[NodeClient]:
        sockets = {m.name: m.root / "var/lib/nefia" / SOCKET_NAME for m in self.machines}
        return [NodeClient(name, str(path), None) for name, path in sockets.items()]

    def settled(self) -> Machine:
        """The leader, once no node has anything to complain of and the tunnel answers."""

        def content() -> Machine | None:
            time.sleep(LOOK_SECONDS)
            leader = None
            for machine, way in zip(self.machines, self.ways(), strict=True):
                status = way.status(1.0)
                way.close()
                if status is None or degradations(status):
                    return None
                if status["is_leader"]:
                    leader = machine
            return leader

        leader: Machine = until(content, "all nodes are content")
        until(self.answers, "the hub answers through the tunnel")
        return leader

    def follower(self) -> Machine:
        leader = self.settled()
        return next(each for each in self.machines if each is not leader)

    def answers(self) -> bool:
        return "1 received" in self.remote.run("ping", "-c1", "-W1", HUB_IN_TUNNEL, check=False)


# From bare machines to a hub.


def install(hub: Hub, machine: Machine, package: Path) -> None:
    shutil.copy(package, machine.root / "var/tmp")
    # Without the recommended kernel, which a container does not need.
    tools = "wireguard-tools wireguard-go"
    command = f"apt-get install --yes --no-install-recommends /var/tmp/{package.name} {tools}"
    hub.type(machine, command, shows=False)


def write_keys(hub: Hub, directory: Path) -> None:
    """The hub's tunnel on the first machine, the other end on the remote host."""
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
    (hub.machines[0].root / "etc/nefia/nefia.yaml").write_text(CONFIG)
    remote = write_tunnel(
        directory,
        {"PrivateKey": theirs.private, "Address": "10.77.0.11/24"},
        {
            "PublicKey": ours.public,
            "AllowedIPs": "10.77.0.0/24",
            "Endpoint": f"{VIRTUAL_IP}:{PORT}",
            "PersistentKeepalive": "25",
        },
    )
    hub.remote.run("wg-quick", "up", str(remote))


def form(hub: Hub, package: Path, directory: Path) -> None:
    """The five minutes."""
    first, *others = hub.machines
    for machine in hub.machines:
        install(hub, machine, package)
    write_keys(hub, directory)
    hub.type(first, "nefia cluster init --tls")
    hub.type(first, "systemctl enable --now nefia")
    for machine in others:
        told = hub.type(first, f"nefia cluster invite {machine.name}")
        [line] = [each for each in told.splitlines() if each.startswith("nefia cluster join")]
        hub.type(machine, line)
        hub.type(machine, "systemctl enable --now nefia")
    hub.settled()
    hub.type(first, "nefia cluster members")
    hub.type(first, "nefia service list")
    hub.type(others[-1], "nefia drill --yes")
    hub.say("The hub is there, and has passed a drill.")


# What happens to it.


def transfer(hub: Hub, leader: Machine) -> None:
    hub.type(leader, f"nefia cluster transfer-leader --to {hub.follower().name}")


def kill(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "systemctl kill --signal=KILL nefia")


def kill_guard(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "kill -9 $(systemctl show --value --property=MainPID nefia-guard)")


def reboot(hub: Hub, leader: Machine) -> None:
    hub.say(f"{leader.name}# systemctl reboot")
    leader.run("systemctl", "reboot", check=False)  # which may end the command itself
    leader.await_shutdown()
    leader.boot()


def cut_power(hub: Hub, leader: Machine) -> None:
    """It comes back without a network at first, as a machine that waits for DHCP."""
    hub.say(f"{leader.name}: its power is cut; back, it gets its address {LATE_SECONDS:.0f} s late")
    leader.cut_power()
    leader.boot()
    status = ("systemctl", "show", "--property=StatusText", "nefia")
    until(lambda: "Waiting" in leader.run(*status).stdout, "the daemon waits for its address")
    hub.type(leader, shlex.join(status))
    time.sleep(LATE_SECONDS)
    leader.connect()


FAULTS: dict[str, Callable[[Hub, Machine], None]] = {
    "transfer-leader": transfer,
    "kill -9 of the daemon": kill,
    "kill -9 of the guard": kill_guard,
    "reboot": reboot,
    "power cut": cut_power,
}


@frozen
class Silence:
    what: str
    seconds: float


@contextmanager
def listening(hub: Hub, what: str, found: list[Silence]) -> Iterator[None]:
    """The longest time within the block that the remote host was without the hub."""
    ping = Ping(hub.remote)
    time.sleep(SETTLE_SECONDS)
    yield
    hub.settled()
    time.sleep(SETTLE_SECONDS)
    found.append(Silence(what, longest_gap(ping.end())))
    hub.say(f"{what}: the tunnel was silent for {found[-1].seconds:.2f} s")


def upgrade(hub: Hub, package: Path, directory: Path) -> None:
    """By the playbook, with an `ssh` that enters the machines. The leader changes once."""
    cases = (f'{m.name}) shift; exec {shlex.join(m.prefix)} sh -c "$*";;' for m in hub.machines)
    scripts = {
        "ssh": "\n".join(("#!/bin/sh", "case $1 in", *cases, "*) exit 255;;", "esac")),
        "upgrade.sh": program("docs/upgrading.md", "upgrade.sh"),
    }
    for name, text in scripts.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    before, started, began = elections(hub), invocations(hub), int(time.time())
    names = [machine.name for machine in hub.machines]
    hub.say(f"upgrade.sh {package.name} {' '.join(names)}")
    environment = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
    subprocess.run(["upgrade.sh", package, *names], env=environment, input=b"", check=True)
    assert not started & invocations(hub), "a daemon or a guard of the earlier package still runs"
    causes = [cause for term, cause in elections(hub).items() if term not in before]
    hub.say(f"elections meanwhile: {causes}")
    assert ["transferred the leadership" in cause for cause in causes] == [True]
    for machine in hub.machines:
        logged = machine.run("journalctl", "--unit=nefia", f"--since=@{began}").stdout
        assert "reason=SIGTERM" in logged, logged
        assert "guard_lost" not in logged, "a guard was stopped before its daemon"


def elections(hub: Hub) -> dict[int, str]:
    """By term, why its leader was elected."""
    watch = Watch(hub.ways())
    for way in watch.ways:
        watch.remember_history(way)
        way.close()
    return watch.causes


def invocations(hub: Hub) -> set[str]:
    """The ids that systemd has given the present runs of all daemons and guards."""
    show = ("systemctl", "show", "--value", "--property=InvocationID", "nefia", "nefia-guard")
    return {each for machine in hub.machines for each in machine.run(*show).stdout.split()}


@contextmanager
def changes_go_on(hub: Hub) -> Iterator[None]:
    """At the end every node has each acknowledged change once. Raises AssertionError."""
    pusher = Pusher(hub.ways(), QUEUE)
    pusher.start()
    try:
        yield
    finally:
        pusher.stop()
    acknowledged = {each.number for each in pusher.acknowledged}

    def same() -> bool:
        applied = [status["applied_index"] for way in ways if (status := way.status(1.0))]
        return len(applied) == len(ways) and len(set(applied)) == 1

    ways = hub.ways()
    until(same, "all nodes have applied the same")
    lost = 0
    for way in ways:
        held = Counter(node_at(way, QUEUE).changes)
        lost += len(acknowledged - held.keys())
        assert set(held.values()) == {1}, "a change was made twice"
    hub.say(f"{len(acknowledged)} changes acknowledged, {lost} lost")
    assert acknowledged
    assert not lost
    assert not pusher.clean_up()


def try_units(hub: Hub) -> None:
    """The guard's sandbox denies it nothing, and a reload with a faulty nefia.yaml fails."""
    machine = hub.follower()
    run = "_SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID nefia-guard)"
    logged = hub.type(machine, f"journalctl -o cat {run}", shows=False)
    assert "guard_ready" in logged, logged
    assert "not_urgent" not in logged, logged
    assert "memory_not_locked" not in logged, logged
    hub.type(machine, "systemctl reload nefia")
    hub.type(machine, "echo 'broken: [' >> /etc/nefia/nefia.yaml; ! systemctl reload nefia")
    hub.type(machine, "systemctl is-active nefia")
    hub.type(machine, "sed -i '$d' /etc/nefia/nefia.yaml; systemctl reload nefia")


def reinstall(hub: Hub, machine: Machine) -> None:
    """The package that the playbook has left starts what ran before, whatever is enabled."""
    again = "dpkg --install /var/cache/apt/nefia.deb"
    hub.type(machine, f"systemctl stop nefia && {again} && ! systemctl is-active nefia")
    hub.type(machine, "systemctl disable nefia && systemctl start nefia")
    hub.type(machine, f"{again} && systemctl is-active nefia && systemctl enable nefia")


def remove(hub: Hub) -> None:
    """Removal keeps data, keys and configuration; purge does not."""
    machine = hub.follower()
    data, configuration = machine.root / "var/lib/nefia", machine.root / "etc/nefia"
    hub.type(machine, "apt-get remove --yes nefia", shows=False)
    assert not (machine.root / "usr/bin/nefia").exists()
    assert (data / "cluster").is_dir()
    assert (configuration / "cluster-key.pem").is_file()
    hub.type(machine, "apt-get purge --yes nefia", shows=False)
    assert not data.exists()
    assert not configuration.exists()


def packages(commit: str, release: str, directory: Path) -> tuple[Path, Path]:
    """That of an earlier commit, and that of what is here."""
    source = directory / "earlier"
    subprocess.run(["git", "worktree", "add", "--quiet", "--detach", source, commit], check=True)
    try:
        earlier = build(source, release, directory)
    finally:
        subprocess.run(["git", "worktree", "remove", "--force", source], check=True)
    return earlier, build(ROOT, release, directory)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.machines")
    parser.add_argument("--from", dest="commit", default="HEAD~1", help="upgrade from this commit")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    parser.add_argument("--packages", type=Path, nargs=2, help="earlier and later, already built")
    options = parser.parse_args()
    found: list[Silence] = []
    with tempfile.TemporaryDirectory(prefix="nefia-machines-") as name:
        directory = Path(name)
        earlier, later = options.packages or packages(options.commit, options.release, directory)
        print(f"from {shlex.quote(earlier.name)} to {shlex.quote(later.name)}", flush=True)
        with Hub(directory, options.release) as hub:
            form(hub, earlier, directory / "remote")
            with changes_go_on(hub):
                for what, fault in FAULTS.items():
                    with listening(hub, what, found):
                        fault(hub, hub.settled())
                with listening(hub, "upgrade of all three", found):
                    upgrade(hub, later, directory)
            hub.type(hub.settled(), "nefia drill --yes")
            try_units(hub)
            reinstall(hub, hub.follower())
            remove(hub)
    print("\n| what | the tunnel was silent |", "|---|---|", sep="\n")
    for each in found:
        print(f"| {each.what} | {each.seconds:.2f} s |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
