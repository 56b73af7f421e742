"""Commands on up to 50 hosts with real sshd, through faults of the leader, the links and the hosts.

The worker is a service of three nodes. Each command notes its start and its end in its host's home,
so that a repetition or an overlap shows. `--seed` chooses the commands and the faults.
"""

import shutil
import sys
import time
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

import pytest

from nefia.api.task_facts import OUTCOME_UNKNOWN
from nefia.cli.worker.attempts import MAX_OUTPUT_BYTES
from tests.lab import faults
from tests.lab.cluster import all_tasks
from tests.lab.hosts import TOOLS, needs
from tests.lab.services import command
from tests.lab.ssh import SSHD_PROGRAM
from tests.lab.ssh_hosts import SshHosts
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs(*TOOLS, SSHD_PROGRAM, "busybox")]


@dataclass(frozen=True)
class Size:
    hosts: int
    longest_seconds: int
    rounds: int
    """Each has every fault of the leader once."""


SIZES = {"short": Size(6, 15, 1), "normal": Size(50, 60, 2), "full": Size(50, 60, 8)}
OF_THE_LEADER = (faults.kill, faults.freeze_all, faults.power_loss, faults.switchover)
WAITING_PER_HOST = 3
IMPATIENT_SSH = "    ConnectTimeout 20\n    ServerAliveInterval 3\n"
CUT_SECONDS = (1, 15)
"""The longer cuts end their connections, and the shorter ones do not."""
DRAIN_SECONDS = 900


@dataclass(frozen=True)
class Command:
    number: int
    seconds: float
    lines: int
    exit_code: int

    @property
    def text(self):
        return (
            f"echo begin {self.number} >>log; echo {self.number}; sleep {self.seconds}; "
            f"seq {self.lines} >&2; echo end {self.number} >>log; exit {self.exit_code}"
        )

    @property
    def result(self):
        output = "".join(f"{each}\n" for each in (self.number, *range(1, self.lines + 1)))
        kept = output[-MAX_OUTPUT_BYTES:]
        omitted_bytes = len(output) - len(kept)
        return {"exit_code": self.exit_code, "output": kept, "omitted_bytes": omitted_bytes}


class Trial:
    def __init__(self, site, hosts, size, random):
        self.site = site
        self.hosts = hosts
        self.size = size
        self.random = random
        self.commands = {each.name: [] for each in hosts}
        self.reboots = Counter()

    def tasks(self):
        return all_tasks(self.site.leader(), queue="fleet")

    def top_up(self):
        """Give each host work. Half of it is very short, so that faults meet each step."""
        unfinished = Counter(it["host"] for it in self.tasks() if not it["finished_at"])
        batch = []
        for name, commands in self.commands.items():
            for _ in range(WAITING_PER_HOST - unfinished[name]):
                seconds = self.random.choice((0, self.random.randint(1, self.size.longest_seconds)))
                lines = self.random.choice((0, 1, 10, 10, 5000, 300_000))
                exit_code = self.random.choice((0, 0, 3, 255))
                commands.append(Command(len(commands), seconds, lines, exit_code))
                batch.append({"host": name, "payload": commands[-1].text})
        if batch:
            tasks = [each | {"queue": "fleet", "max_attempts": 100} for each in batch]
            self.site.leader().call("queue_push", tasks=tasks)

    @contextmanager
    def troubled_hosts(self):
        """Cut some links and reboot a host. Only the first fifth of the hosts ever reboots."""
        fifth = max(len(self.hosts) // 5, 1)
        rebooting = self.random.choice(self.hosts[:fifth])
        cut = self.random.sample(self.hosts[fifth:], fifth)
        rebooting.switch_off()
        self.reboots[rebooting.name] += 1
        self.lose_unsynced_files(rebooting)
        for host in cut:
            host.unplug()
        yield
        time.sleep(self.random.uniform(*CUT_SECONDS))
        for host in cut:
            host.plug()
        rebooting.boot()

    def lose_unsynced_files(self, host):
        for run in host.var_tmp.glob("nefia-fleet-*/*"):
            match self.random.choice(("none", "all", "the newest")):
                case "all":
                    shutil.rmtree(run)
                case "the newest":
                    for each in {*run.iterdir()} - {run / "live"}:
                        each.unlink()

    def strike(self, fault):
        leader = self.site.serving()
        self.top_up()
        time.sleep(self.random.choice((0, 0.1, 0.3, 1, 3)))
        with fault(leader):
            self.site.serving(but=leader)
        at_leisure(lambda: len(self.site.cluster.running) == 3, "all nodes run")
        self.site.cluster.wait_healthy()
        with self.troubled_hosts():
            self.top_up()

    def check(self, host, tasks):
        """Return how many of the host's outcomes are unknown."""
        commands = self.commands[host.name]
        assert [each["payload"] for each in tasks] == [each.text for each in commands]
        log = (host.home / "log").read_text().splitlines()
        expected = []
        unknown = 0
        for task, each in zip(tasks, commands, strict=True):
            assert task["state"] == "done", task
            noted = [f"begin {each.number}", f"end {each.number}"]
            result = task["result"]
            if result["output"].endswith(OUTCOME_UNKNOWN):
                unknown += 1
                noted = [line for line in noted if line in log]
            elif self.reboots[host.name]:  # The output may have a note about the reboot.
                assert result["exit_code"] == each.exit_code, task
            else:
                assert result == each.result, task
            expected += noted
        assert log == expected, host.name
        assert unknown <= self.reboots[host.name], host.name
        return unknown


def test_each_command_runs_once_in_order_and_has_its_true_result(site, pytestconfig):
    size = SIZES[pytestconfig.option.form]
    random = Random(pytestconfig.option.seed)
    fleet = site.add(SshHosts(site.directory / "fleet", site.switch, size.hosts, IMPATIENT_SSH))
    options = ("--queue=fleet", f"--concurrency={size.hosts}", "--lease=10s", "--retry-after=2s")
    worker = (sys.executable, "-m", "nefia", "queue", "work", *options, "--ssh")
    site.form(command("fleet", *worker, "--", "ssh", "-F", fleet.config))
    trial = Trial(site, fleet.hosts, size, random)

    for _ in range(size.rounds):
        for fault in random.sample(OF_THE_LEADER, len(OF_THE_LEADER)):
            trial.strike(fault)

    def has_drained():
        counts = site.leader().call("queue_stats")["queues"]["fleet"]
        return not counts["pending"] and not counts["leased"]

    at_leisure(has_drained, "all commands have ended", DRAIN_SECONDS, pause=2)
    tasks = trial.tasks()
    unknown = sum(
        trial.check(host, [each for each in tasks if each["host"] == host.name])
        for host in fleet.hosts
    )
    claims = max(each["token"] for each in tasks) - min(each["token"] for each in tasks) + 1
    assert claims > len(tasks), "no task was taken over"
    print(
        f"{len(tasks)} commands on {size.hosts} hosts, with {claims} claims. "
        f"{trial.reboots.total()} reboots have left {unknown} outcomes unknown."
    )
