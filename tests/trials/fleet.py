"""Follows docs/start/fleet.md on Debian machines, with a real sshd on three hosts. It needs root.

    python -m tests.trials.fleet [--commands N] [--patient]

Commands are then pushed and run while the leader is switched over, restarted, killed and loses its
power. Each command records its start on its host, so that a repetition shows. A session must resume
in its directory after each fault.
"""

from __future__ import annotations

import json
import shlex
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tests.lab.machines.nspawn import Machine
from tests.manual.pages import blocks
from tests.trials.hub import Hub
from tests.trials.page_site import (
    CRASHES,
    PLANNED,
    follow,
    formed,
    healthy,
    parser_for,
    power_loss,
    tasks_of,
)
from tests.waiting import at_leisure

PAGE = "docs/start/fleet.md"
HOSTS = {"web-1": "10.99.0.21", "web-2": "10.99.0.22", "web-3": "10.99.0.23"}
CONCURRENCY = 8
"""That of the page's worker, and so the most commands that a crash may repeat."""
LATE_PUSHES = 5
"""In each round, this many commands are pushed one by one, just as the fault begins."""
EXEC = "nefia session exec -F /etc/nefia/ssh/fleet.conf"


def add_hosts(hub: Hub) -> list[Machine]:
    """Boot hosts on which the operator, at the first node, can log in as `deploy`."""
    nodes = list(hub.machines)
    hosts = [hub.add(name, address) for name, address in HOSTS.items()]
    hub.machines = nodes
    for node in nodes:
        with (node.root / "etc/hosts").open("a") as names:
            names.writelines(f"{address} {name}\n" for name, address in HOSTS.items())
    nodes[0].run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/root/.ssh/id_ed25519")
    key = (nodes[0].root / "root/.ssh/id_ed25519.pub").read_text()
    allow = f"mkdir .ssh; printf %s {shlex.quote(key)} >.ssh/authorized_keys; touch begun"
    for host in hosts:
        host.run("sh", "-ec", "rm /etc/ssh/ssh_host_*; ssh-keygen -A; systemctl restart ssh")
        host.run("useradd", "--create-home", "--shell=/bin/bash", "deploy")
        host.run("runuser", "--login", "deploy", "--command", allow)
    nodes[0].run("sh", "-c", f"ssh-keyscan {' '.join(HOSTS)} >/root/.ssh/known_hosts")
    return hosts


def starts(hosts: list[Machine]) -> Counter[int]:
    texts = [(host.root / "home/deploy/begun").read_text() for host in hosts]
    return Counter(map(int, " ".join(texts).split()))


def host_of(number: int) -> str:
    return list(HOSTS)[number % len(HOSTS)]


def push_and_wait(machine: Machine, numbers: range) -> None:
    """Raises AssertionError unless the command prints each result once, from the right host."""
    work = "echo {0} >>begun; sleep 2; echo {0} on $(hostname)"
    batch = [{"queue": "fleet", "host": host_of(n), "payload": work.format(n)} for n in numbers]
    printed = machine.run("nefia", "queue", "push", "--wait", "--batch", json.dumps(batch)).stdout
    expected = [f"{host_of(n)}: {n} on {host_of(n)}" for n in numbers]
    assert sorted(printed.splitlines()) == sorted(expected), printed


def run_through(
    hub: Hub, hosts: list[Machine], fault: Callable[[Hub, Machine], None], numbers: range
) -> str:
    """Run commands while the fault strikes. Return a row of the summary."""
    leader = healthy(hub)
    # Where it can survive, the waiting command runs on the node that fails.
    waiter = next(m for m in hub.machines if (m is leader) != (fault is power_loss))
    early, late = numbers[:-LATE_PUSHES], numbers[-LATE_PUSHES:]
    began = time.monotonic()
    with ThreadPoolExecutor(1 + LATE_PUSHES) as pool:
        waits = [pool.submit(push_and_wait, waiter, early)]
        at_leisure(lambda: sum(n in early for n in starts(hosts)) > CONCURRENCY, "some have ended")
        done = {task["id"] for task in tasks_of(waiter, "fleet") if task["state"] == "done"}
        waits += [pool.submit(push_and_wait, waiter, range(n, n + 1)) for n in late]
        assert not waits[0].done(), "the fault must strike during the work"
        fault(hub, leader)
        for wait in waits:
            wait.result()
    seconds = time.monotonic() - began
    counts = starts(hosts)
    repeated = [number for number in numbers if counts[number] != 1]
    assert all(counts[number] == 2 for number in repeated), counts
    assert len(repeated) <= (CONCURRENCY if fault in CRASHES else 0), repeated
    for task in tasks_of(healthy(hub), "fleet")[-len(numbers) :]:
        if task["id"] in done or fault in PLANNED:
            assert task["attempt"] == 1, task
    return f"| {fault.__name__} | {len(numbers)} | 0 | {len(repeated)} | {seconds:.0f} s |"


def try_sessions(hub: Hub, host: Machine) -> None:
    """What only a real ssh can show: its checks, its streams, and what outlives it."""
    node = hub.machines[0]
    session = hub.type(node, f"nefia session open --host {host.name} --user deploy").strip()
    run = f"nefia session exec {session} --"
    streams = node.run("sh", "-c", f"printf in | {run} 'cat; printf err >&2; exit 3'", check=False)
    assert (streams.returncode, streams.stdout, streams.stderr) == (3, "in", "err")
    assert hub.type(node, f"{run} 'sleep 1000 >/dev/null 2>&1 & echo $0'") == "/bin/bash\n"
    large = f"{run} 'head -c 3000000 /dev/zero >&2' 2>&1 | (sleep 1; wc -c)"
    assert hub.type(node, large) == "3000000\n"

    shared = "ControlMaster auto\nControlPath /run/ssh-%h\nControlPersist 1h\nRequestTTY force\n"
    (node.root / "root/.ssh/config").write_text(shared)
    assert hub.type(node, f"{run} cd /usr && {run} pwd") == "/usr\n"
    hub.type(node, f"ssh -O exit {host.name}; rm /root/.ssh/config")

    begun = host.root / "var/tmp/begun"
    with ThreadPoolExecutor() as pool:
        work = "cd /var/tmp; touch begun; until [ -e go ]; do sleep 0.1; done; touch ended"
        line = f"echo $$ >/run/exec.pid; exec {run} '{work}'"
        stopped = pool.submit(node.run, "sh", "-c", line, check=False)
        at_leisure(begun.exists, "the remote command runs")
        hub.type(node, "kill $(cat /run/exec.pid)")
        assert stopped.result().returncode == 255
    begun.with_name("go").touch()
    at_leisure(begun.with_name("ended").exists, "the remote command has outlived ssh")

    assert "Host key verification failed" in hub.type(hub.machines[1], f"{run} true", fails=True)
    hub.type(node, f"nefia session close {session}")
    assert "not_found" in hub.type(node, f"{run} pwd", fails=True)


def main() -> None:
    parser = parser_for("fleet")
    parser.add_argument("--commands", type=int, default=200, help="at least 120")
    options = parser.parse_args()
    faults = (*PLANNED, *CRASHES)
    share = options.commands // len(faults)
    rows = []
    with formed(options) as hub:
        hosts = add_hosts(hub)
        first = hub.machines[0]
        for block in blocks(PAGE)[3:]:
            follow(hub, first, block)
        try_sessions(hub, hosts[0])
        session = hub.type(first, "nefia session open --host web-2").strip()
        for round_number, fault in enumerate(faults):
            hub.say(f"== {fault.__name__}")
            name = shlex.quote(f"it's ${fault.__name__}")
            change = shlex.quote(f"mkdir {name} && cd {name} && pwd")
            directory = hub.type(healthy(hub), f"{EXEC} {session} -- {change}")
            numbers = range(round_number * share, (round_number + 1) * share)
            rows.append(run_through(hub, hosts, fault, numbers))
            for node in hub.machines:
                assert hub.type(node, f"{EXEC} {session} -- pwd") == directory
        stored = [task["result"]["output"] for task in tasks_of(first, "fleet")[len(HOSTS) :]]
        assert sorted(stored) == sorted(f"{n} on {host_of(n)}\n" for n in range(numbers.stop))
    print("\n| fault | commands | lost | repeated | took |\n|---|---|---|---|---|", *rows, sep="\n")
    print("Every result can be read, and the session has resumed after each fault.")


if __name__ == "__main__":
    main()
