"""Follows docs/start/fleet.md on Debian machines, with a real sshd on three hosts.

Commands are then pushed and run while the leader is switched over, restarted, killed and loses its
power. Each command records its start on its host, so that a repetition shows. A session must resume
in its directory after each fault.
"""

import json
import shlex
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.site import Site
from tests.trials.fleet_pages import (
    CRASHES,
    HOSTS,
    PLANNED,
    add_fleet,
    formed,
    strike,
    tasks_of,
)
from tests.waiting import at_leisure

FAULTS = (*PLANNED, *CRASHES)
COMMANDS_PER_FAULT = 50
CONCURRENCY = 8
"""That of the page's worker."""
LATE_PUSHES = 5
"""In each round, this many commands are pushed one by one, just as the fault begins."""
EXEC = "nefia session exec -F /etc/nefia/ssh/fleet.conf"


@pytest.fixture(scope="module")
def site(debian, image, timeouts):
    with formed(debian, image, timeouts) as site:
        yield site


@pytest.fixture(scope="module")
def hosts(site: Site) -> list[NspawnMachine]:
    return add_fleet(site, "docs/start/fleet.md")


@pytest.fixture(scope="module")
def session(site: Site, hosts) -> str:
    return site.machines[0].type("nefia session open --host web-2").strip()


def starts(hosts: list[NspawnMachine]) -> Counter[int]:
    texts = [(host.root / "home/deploy/begun").read_text() for host in hosts]
    return Counter(map(int, " ".join(texts).split()))


def host_of(number: int) -> str:
    return HOSTS[number % len(HOSTS)]


def push_and_wait(machine: NspawnMachine, numbers: range) -> None:
    """Each result must be printed once, by the right host."""
    work = "echo {0} >>begun; sleep 2; echo {0} on $(hostname)"
    batch = [{"queue": "fleet", "host": host_of(n), "payload": work.format(n)} for n in numbers]
    push = ("nefia", "queue", "push", "--wait", "--batch", json.dumps(batch))
    waited = machine.run(*push, check=False)
    expected = [f"{host_of(n)}: {n} on {host_of(n)}" for n in numbers]
    assert sorted(waited.stdout.splitlines()) == sorted(expected), waited
    assert waited.returncode == 0, waited


def run_through(site: Site, hosts: list[NspawnMachine], fault: Callable, numbers: range) -> None:
    """Run commands while the fault strikes."""
    leader = site.healthy()
    # Where it can survive, the waiting command runs on the node that fails.
    waiter = site.others(leader)[0] if fault is faults.power_loss else leader
    early = numbers[:-LATE_PUSHES]
    late = numbers[-LATE_PUSHES:]
    with ThreadPoolExecutor(1 + LATE_PUSHES) as pool:
        waits = [pool.submit(push_and_wait, waiter, early)]
        at_leisure(lambda: sum(n in early for n in starts(hosts)) > CONCURRENCY, "some have ended")
        waits += [pool.submit(push_and_wait, waiter, range(n, n + 1)) for n in late]
        assert not waits[0].done(), "the fault must strike during the work"
        strike(site, leader, fault)
        for wait in waits:
            wait.result()
    counts = starts(hosts)
    assert all(counts[number] == 1 for number in numbers), counts
    for task in tasks_of(site.healthy(), "fleet")[-len(numbers) :]:
        assert task["attempt"] == 1, task


def test_a_session_behaves_as_ssh_does(site: Site, hosts):
    """What only a real ssh can show: its checks, its streams, and what outlives it."""
    node = site.machines[0]
    host = hosts[0]
    session = node.type(f"nefia session open --host {host} --user deploy").strip()
    run = f"nefia session exec {session} --"
    streams = node.run("sh", "-c", f"printf in | {run} 'cat; printf err >&2; exit 3'", check=False)
    assert (streams.returncode, streams.stdout, streams.stderr) == (3, "in", "err")
    assert node.type(f"{run} 'sleep 1000 >/dev/null 2>&1 & echo $0'") == "/bin/bash\n"
    large = f"{run} 'head -c 3000000 /dev/zero >&2' 2>&1 | (sleep 1; wc -c)"
    assert node.type(large) == "3000000\n"

    shared = "ControlMaster auto\nControlPath /run/ssh-%h\nControlPersist 1h\nRequestTTY force\n"
    node.write("root/.ssh/config", shared)
    assert node.type(f"{run} cd /usr && {run} pwd") == "/usr\n"
    node.type(f"ssh -O exit {host}; rm /root/.ssh/config")

    begun = host.root / "var/tmp/begun"
    with ThreadPoolExecutor() as pool:
        work = "cd /var/tmp; touch begun; until [ -e go ]; do sleep 0.1; done; touch ended"
        line = f"echo $$ >/run/exec.pid; exec {run} '{work}'"
        stopped = pool.submit(node.run, "sh", "-c", line, check=False)
        at_leisure(begun.exists, "the remote command runs")
        node.type("kill $(cat /run/exec.pid)")
        assert stopped.result().returncode == 255
    begun.with_name("go").touch()
    at_leisure(begun.with_name("ended").exists, "the remote command has outlived ssh")

    assert "Host key verification failed" in site.machines[1].type(f"{run} true", fails=True)
    node.type(f"nefia session close {session}")
    assert "not_found" in node.type(f"{run} pwd", fails=True)


@pytest.mark.parametrize("fault", FAULTS)
def test_no_command_is_lost_and_the_session_resumes(site: Site, hosts, session, fault):
    name = shlex.quote(f"it's ${fault.__name__}")
    change = shlex.quote(f"mkdir {name} && cd {name} && pwd")
    directory = site.healthy().type(f"{EXEC} {session} -- {change}")
    first = FAULTS.index(fault) * COMMANDS_PER_FAULT

    run_through(site, hosts, fault, range(first, first + COMMANDS_PER_FAULT))

    for node in site.machines:
        assert node.type(f"{EXEC} {session} -- pwd") == directory
    after_the_pages_own = tasks_of(site.machines[0], "fleet")[len(HOSTS) :]
    stored = [task["result"]["output"] for task in after_the_pages_own]
    assert sorted(stored) == sorted(f"{n} on {host_of(n)}\n" for n in starts(hosts))


@pytest.mark.parametrize("lingers", [False, True])
def test_logind_spares_the_command_of_a_user_who_lingers(site: Site, hosts, lingers):
    host = hosts[2]
    host.write("etc/systemd/logind.conf", "[Login]\nKillUserProcesses=yes\n")
    host.run("systemctl", "restart", "systemd-logind")
    # Debian 13's logind refuses a caller whose cgroup is outside the machine.
    verb = "enable-linger" if lingers else "disable-linger"
    host.run("systemd-run", "--wait", "loginctl", verb, "deploy")
    host.run("pkill", "-u", "deploy", "sshd", check=False)  # A kept connection is an old login.
    command = "pkill -u deploy sshd; sleep 5; echo end"
    words = ("--queue=fleet", f"--host={host}", "--wait", json.dumps(command))
    waited = site.healthy().run("nefia", "queue", "push", *words, check=False)
    if lingers:
        assert (waited.returncode, waited.stdout) == (0, "end\n"), waited
    else:
        assert "loginctl enable-linger" in waited.stdout, waited
