"""`nefia tunnel` on real daemons and real WireGuard, with the leader killed at the answer.

python -m tests.trials.tunnel_peers [--trials 20] [--peers 1000] [TRIAL ...]
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import statistics
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

from nefia.base.errors import EXIT_DEGRADED
from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import Host
from tests.lab.tunnels import HUB_IN_TUNNEL, Ping, longest_gap, write_tunnel
from tests.trials.tunnel_outage import Tunnelled
from tests.waiting import until

AIM_SECONDS = 2.0
IMPORT_SECONDS = 1200.0


def reaches(host: Host, address: str = HUB_IN_TUNNEL) -> bool:
    return ", 0% packet loss" in host.run("ping", "-nc1", "-W0.2", address, check=False)


class Office(Tunnelled):
    """A hub with its three remote hosts, and a laptop."""

    def __init__(self, directory: Path, raft: dict[str, str] | None = PATIENT) -> None:
        super().__init__(directory, raft)

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self.laptop = self.network.laptop(stack)
        self.laptop_file = self._directory / "office.conf"

    def follower(self) -> Daemon:
        leader = self.cluster.wait_leader()
        return next(each for each in self.cluster.running if each is not leader)

    def tunnel(self, *arguments: str, timeout: float = 60.0) -> str:
        """Run the command on a follower, and return its output."""
        done = self.follower().cli("tunnel", *arguments, timeout=timeout)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def hub(self) -> Host:
        return self.network.hubs[self.cluster.daemons.index(self.cluster.wait_leader())]

    def await_hub(self) -> float:
        """Wait until the leader's tunnel runs, and return its start on the wall clock."""

        def since() -> float | None:
            time.sleep(0.02)
            for daemon in self.cluster.running:
                status = daemon.ask("status")
                if status and status["is_leader"] and status["services"][-1]["state"] == "running":
                    return float(time.time() - status["services"][-1]["since_ms"] / 1000)
            return None

        return float(until(since, "the hub runs"))

    def kill_at_answer(self, *arguments: str) -> Daemon:
        leader = self.cluster.wait_healthy()
        self.await_hub()
        self.tunnel(*arguments)
        leader.kill()
        return leader

    def add_laptop(self, *, is_eager: bool) -> float:
        """Return the seconds from the next hub's start to the laptop's first reply through the
        tunnel.

        An eager laptop brings its tunnel up at once. Otherwise it waits until there is a hub.
        """
        file = str(self.laptop_file)
        killed = self.kill_at_answer("add", "laptop", "--preshared-key", "--output", file)
        if not is_eager:
            self.await_hub()
        self.laptop.run("wg-quick", "up", file)
        began = self.await_hub()
        until(lambda: reaches(self.laptop), "the laptop has its tunnel")
        seconds = time.time() - began
        killed.start()
        self.laptop.run("wg-quick", "down", file)
        self.laptop_file.unlink()
        killed.wait_ready()
        self.cluster.wait_healthy().call("tunnel_remove", name="laptop")
        return seconds

    def peers_as_set(self) -> dict[str, list[str]]:
        """Return each peer's preshared key, endpoint, allowed IPs and keepalive, by public key."""
        lines = map(str.split, self.hub().run("wg", "show", "wg0", "dump").splitlines()[1:])
        return {key: [*rest[:3], rest[-1]] for key, *rest in lines}


def _added(office: Office, trials: int, *, is_eager: bool) -> list[float]:
    seconds = [office.add_laptop(is_eager=is_eager) for _ in range(trials)]
    print(
        f"{sum(each <= AIM_SECONDS for each in seconds)} of {trials} within {AIM_SECONDS:g} s of "
        f"the hub's start; median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s"
    )
    return seconds


def added(office: Office, options: argparse.Namespace) -> None:
    assert max(_added(office, options.trials, is_eager=False)) <= AIM_SECONDS


def eager(office: Office, options: argparse.Namespace) -> None:
    """Its first handshake may find no hub, and WireGuard waits 5 s before the next."""
    _added(office, options.trials, is_eager=True)


def removed(office: Office, options: argparse.Namespace) -> None:
    """The removed peer pings continuously, and starts a handshake with each new hub."""
    host, other = office.network.remotes[:2]
    key, settings = office.network.remote_keys[0].public, office.laptop_file.with_name("settings")
    settings.write_text(host.run("wg", "showconf", "wg0"))
    killed = office.kill_at_answer("remove", "peer-10.77.0.11")
    ping, hubs = Ping(host), set()
    for number in range(options.trials):
        if number:
            killed = office.cluster.wait_healthy()
            killed.kill()
        office.await_hub()
        host.run("wg", "setconf", "wg0", str(settings))
        until(lambda: reaches(other), "another host reaches the hub")
        assert key not in office.peers_as_set()
        hubs.add(office.cluster.wait_leader().node_id)
        killed.start()
        killed.wait_ready()
    assert ping.end() == []
    print(f"no reply in {options.trials} failovers, among {', '.join(sorted(hubs))}")


def thousand(office: Office, options: argparse.Namespace) -> None:
    """Two existing peers are real and keep pinging. The hub's settings for the rest are
    compared.
    """
    others = [
        {"PublicKey": public_key_of(new_private_key()), "AllowedIPs": f"fd78::{number + 1:x}"}
        for number in range(options.peers)
    ]
    file, began = write_tunnel(office.laptop_file.with_name("many"), {}, *others), time.time()
    office.tunnel("import", str(file), timeout=IMPORT_SECONDS)
    print(f"{options.peers} imported in {time.time() - began:.0f} s")
    before, hosts, follower = office.peers_as_set(), office.network.remotes[1:], office.follower()
    assert len(before) > options.peers
    pings, seconds = [host.start("ping", "-ni0.01", HUB_IN_TUNNEL) for host in hosts], []
    for number in range(options.trials):
        key, began = public_key_of(new_private_key()), time.time()
        answer = follower.call("tunnel_add", name=f"new-{number}", public_key=key, forward=True)
        seconds.append(time.time() - began)
        assert answer["in_effect"]
    after = office.peers_as_set()
    assert len(after) == len(before) + options.trials
    assert {key: after[key] for key in before} == before
    for ping in pings:
        ping.send_signal(signal.SIGINT)
        answered = sorted(map(int, re.findall(r"icmp_seq=(\d+) ttl", ping.communicate()[0])))
        assert answered == list(range(1, answered[-1] + 1))
        print(f"none of {len(answered)} pings lost")
    print(f"an addition: median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s")
    watching = Ping(hosts[0])
    time.sleep(0.5)
    office.cluster.wait_leader().kill()
    office.await_hub()
    until(lambda: reaches(hosts[0]), "it reaches the next hub")
    time.sleep(0.5)
    assert office.peers_as_set().keys() == after.keys()
    print(f"the leader killed: silent for {longest_gap(watching.end()):.2f} s")


def unasked(office: Office, _: argparse.Namespace) -> None:
    """Measure how soon an expired peer is removed, and an edit of the leader's file is reported."""
    office.tunnel("add", "guest", "--expires", "5s")
    guest = office.follower().call("tunnel_list", forward=True)["peers"][0]
    assert guest["public_key"] in office.peers_as_set()
    until(lambda: guest["public_key"] not in office.peers_as_set(), "it has expired")
    late = time.time() - datetime.fromisoformat(guest["expires_at"]).timestamp()
    print(f"gone {late:.2f} s after its expiry", office.tunnel("list"), sep="\n", end="")
    file, edited, follower = office.network.hub_file, office.laptop_file, office.follower()
    edited.write_text(file.read_text() + "# edited\n")
    # The hub has its own mount namespace.
    office.hub().run("mount", "--bind", str(edited), str(file))
    began = time.time()
    until(lambda: str(file) in follower.status().get("warning", ""), "the file is named", 30)
    print(f"the file is named after {time.time() - began:.0f} s")
    assert follower.cli("cluster", "status", "--check").returncode == EXIT_DEGRADED


TRIALS = {each.__name__: each for each in (added, eager, removed, thousand, unasked)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", metavar="TRIAL", nargs="*", default=TRIALS, help=", ".join(TRIALS))
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--peers", type=int, default=1000)
    options = parser.parse_args()
    for name in options.names:
        with (
            tempfile.TemporaryDirectory() as directory,
            Office(Path(directory), raft=None) as office,
        ):
            print(f"{name}:")
            TRIALS[name](office, options)
            print(f"at a load of {os.getloadavg()[0]:.0f}", flush=True)


if __name__ == "__main__":
    main()

SERVER = "10.77.0.11"
"""A peer of the tunnel's file."""
ALLOWED, DENIED = 5001, 5002
