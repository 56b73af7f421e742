"""Times `true` on 50 hosts, beside Ansible's `raw` module with as many forks.

    python -m benchmarks.fleet --ansible .nox/ansible/bin/ansible [--rounds 3] [--hosts 50]

Each host is a network namespace with an sshd. The time is that of the operator's command, from its
start to its exit. nefia has three nodes with mTLS, and a worker that runs already. A *cold* run has
no connection yet, and a *warm* one follows it. Plain ssh shows what the logins alone cost.
"""

import argparse
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.measure import machine, positive, require_programs, table
from benchmarks.nefia_cluster import NefiaCluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import Host, Switch
from tests.lab.network import OFFICE
from tests.lab.ssh import SSH_PROGRAMS
from tests.lab.ssh_hosts import SshHosts

WARM_RUNS = 2
"""Those after each cold run."""
SETTLE_SECONDS = 1.5
"""The pause before each run, in which the last one's clean-up ends."""


class Controller:
    """The machine from which all systems reach the hosts. Each method yields the runs' times."""

    def __init__(self, host: Host, fleet: SshHosts) -> None:
        self._host = host
        self._fleet = fleet
        self._names = [each.name for each in fleet.hosts]
        self._ssh = ("ssh", "-F", str(fleet.config))

    def nefia(self, leader: Daemon) -> Iterator[float]:
        options = ("--queue=fleet", f"--concurrency={len(self._names)}", "--ssh")
        worker = self._host.keep(*leader.argv("queue", "work", *options, "--", *self._ssh))
        # A task without a host connects nowhere, and shows that the worker has started.
        leader.cli("queue", "push", "--queue=fleet", "--max-attempts=1", "--wait", "null")
        hosts = f"--hosts={','.join(self._names)}"
        yield from self._runs(
            leader.argv("queue", "push", "--queue=fleet", hosts, "--wait", '"true"')
        )
        os.kill(worker, signal.SIGTERM)

    def ansible(self, program: Path) -> Iterator[float]:
        """It has its defaults, which keep each connection for a minute."""
        home = self._fleet.directory / "ansible"
        options = [f"--inventory={','.join(self._names)},", f"--forks={len(self._names)}"]
        options.append(f"--ssh-common-args=-F {self._fleet.config}")
        settings = (f"ANSIBLE_HOME={home}", f"ANSIBLE_SSH_CONTROL_PATH_DIR={home}/cp")
        yield from self._runs(
            ("env", *settings, str(program), "all", *options, "-m", "raw", "-a", "true")
        )
        for socket in (home / "cp").iterdir():
            self._host.run(*self._ssh, "-S", str(socket), "-O", "exit", "any")

    def plain_ssh(self) -> Iterator[float]:
        each = f"xargs -P 0 -I HOST {' '.join(self._ssh)} HOST true"
        yield self._timed(("sh", "-c", f'printf "%s\\n" "$@" | {each}', "sh", *self._names))

    def _runs(self, argv: Sequence[str]) -> Iterator[float]:
        for _ in range(1 + WARM_RUNS):
            yield self._timed(argv)

    def _timed(self, argv: Sequence[str]) -> float:
        time.sleep(SETTLE_SECONDS)
        began = time.monotonic()
        done = subprocess.run([*self._host.prefix, *argv], input=b"", capture_output=True)
        seconds = time.monotonic() - began
        assert done.returncode == 0, done
        return seconds


def _cell(times: list[float]) -> str:
    return f"{statistics.median(times):.2f} / {max(times):.2f}" if times else ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--ansible", type=Path, required=True, help="the program `ansible`")
    parser.add_argument("--hosts", type=positive, default=50, help="at most 64")
    parser.add_argument("--rounds", type=positive, default=3)
    options = parser.parse_args()
    require_programs(SSH_PROGRAMS | {"busybox": "busybox"})
    print(machine())
    print(subprocess.check_output([options.ansible, "--version"], text=True).partition("\n")[0])
    cold: dict[str, list[float]] = defaultdict(list)
    warm: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        switch = stack.enter_context(Switch())
        fleet = stack.enter_context(SshHosts(directory / "fleet", switch, options.hosts))
        # The hosts share the nodes' cores, and 50 logins at once must not cause an election.
        cluster = stack.enter_context(NefiaCluster(directory, raft=PATIENT, tls=True))
        host = stack.enter_context(Host())
        switch.plug_in(host, OFFICE.addresses(1)[0])
        controller = Controller(host, fleet)
        for _ in range(options.rounds):
            for name, runs in (
                ("nefia", controller.nefia(cluster.leader)),
                ("Ansible", controller.ansible(options.ansible.absolute())),
                ("`xargs ssh`", controller.plain_ssh()),
            ):
                first, *others = runs
                cold[name].append(first)
                warm[name] += others
    rows = [[name, _cell(cold[name]), _cell(warm[name])] for name in cold]
    print(table([f"seconds for {options.hosts} hosts, median / worst", "cold", "warm"], rows))


if __name__ == "__main__":
    main()
