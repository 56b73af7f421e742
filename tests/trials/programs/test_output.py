"""What a command prints reaches the real journal, and a flood of it holds up nothing."""

import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nefia.api.service_logs import MAX_LOG_ENTRIES
from nefia.guard.output.log_queue import WINDOW_SECONDS
from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.network import VIRTUAL_IP
from tests.trials.programs.steps import Deployment
from tests.waiting import as_soon_as, at_leisure, repeating

STEADY = """
import time
began = time.monotonic()
for number in range(1, {lines} + 1):
    time.sleep(max(0, began + number / 200 - time.monotonic()))
    print(number)
time.sleep(3600)
"""
"""It prints 200 lines a second, and never flushes."""
WARM_UP_SECONDS = 10
MAX_GROWTH_KIB = 1024
MAX_LATE_SECONDS = 0.2
"""The lease is renewed every 0.1 s. nefia itself calls a renewal late after 0.25 s more."""
MAX_DELAY_SECONDS = 0.5


def services(name: str, run: str) -> str:
    vip = f"{{name: vip, kind: address, address: {VIRTUAL_IP}/24}}"
    return f"services: [{vip}, {{name: {name}, kind: command, run: {run}}}]\n"


def logged(machine: NspawnMachine, service: str) -> list[int]:
    """Return the numbers that the service has printed, as the journal has them."""
    found = re.findall(rf"service={service} line=(\d+)", machine.journal("nefia-guard"))
    return [*map(int, found)]


def dropped(machine: NspawnMachine, service: str) -> int:
    count = rf"output_dropped .*service={service} lines=(\d+)"
    return sum(map(int, re.findall(count, machine.journal("nefia-guard"))))


def assert_all_are_logged(machine: NspawnMachine, service: str, lines: int, seconds: float) -> None:
    at_leisure(lambda: lines in logged(machine, service), "the last is logged", seconds, pause=2)
    assert logged(machine, service) == list(range(1, lines + 1))


def test_a_burst_loses_no_line(site):
    run = "[sh, -c, 'seq 5000; exec sleep infinity']"
    with Deployment(site, services("burst", run), "burst") as burst:
        assert_all_are_logged(burst.leader(), "burst", lines=5000, seconds=60)


def test_200_lines_a_second_lose_none(site, sized):
    seconds = sized(10, 120)
    for machine in site.machines:
        machine.write("srv/steady.py", STEADY.format(lines=200 * seconds))
    time.sleep(WINDOW_SECONDS)  # The burst's lines count against the limit of all services.
    with Deployment(site, services("steady", "[python3, /srv/steady.py]"), "steady") as steady:
        time.sleep(seconds)
        assert_all_are_logged(steady.leader(), "steady", lines=200 * seconds, seconds=60)


@contextmanager
def blocked_log(machine: NspawnMachine) -> Iterator[None]:
    """journald reads nothing, so all that write to it soon find their sockets full."""
    pid = machine.main_pid("systemd-journald")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def resident_kib(*pids: int) -> list[int]:
    statuses = (Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return [int(re.search(r"VmRSS:\s+(\d+)", each)[1]) for each in statuses]


def lease_left(machine: NspawnMachine) -> float:
    """Return the seconds that are left of the lease that the guard has given the kernel."""
    times = re.findall(r"expires (\d+)ms", machine.host.run("nft", "list", "ruleset"))
    return max(map(int, times), default=0) / 1000


def least_lease_left(machine: NspawnMachine, seconds: float) -> float:
    samples = []
    with repeating(lambda: samples.append(lease_left(machine)), 0.05):
        time.sleep(seconds)
    return min(samples)


def seconds_of_failover(deployment: Deployment) -> float:
    """Kill the leader's daemon, and return how long it takes until another node has the program."""
    old = deployment.leader()
    others = deployment.site.others(old)
    with faults.kill(old) as began:
        as_soon_as(lambda: any(map(deployment.processes, others)), "it runs elsewhere")
        return time.monotonic() - began


def lines_printed_on(machine: NspawnMachine) -> int:
    """Return how many lines the flood has printed there. The last may be a part of its number."""
    machine.wait_ready()
    entries = machine.call("service_logs", name="flood", lines=MAX_LOG_ENTRIES)["entries"]
    own = [it["text"] for it in entries if (it["node_id"], it["kind"]) == (machine.node_id, "line")]
    return int(own[-2]) + 1


def test_a_flood_into_a_blocked_log_holds_up_nothing(site, sized):
    with Deployment(site, services("quiet", "[sleep, infinity]"), "quiet") as quiet:
        quiet_lease = least_lease_left(quiet.leader(), sized(5, 30))
        without_flood = seconds_of_failover(quiet)

    with Deployment(site, services("flood", "[seq, inf]"), "flood") as flood:
        old = flood.leader()
        term = old.status()["term"]
        pids = old.main_pid("nefia-guard"), old.main_pid("nefia")
        with blocked_log(old):
            time.sleep(WARM_UP_SECONDS)
            before = resident_kib(*pids)
            lease = least_lease_left(old, sized(10, 60))
            growth = [now - then for now, then in zip(resident_kib(*pids), before, strict=True)]
            assert old.status()["term"] == term
            with_flood = seconds_of_failover(flood)
        printed = lines_printed_on(old)
    print(f"MEASURED lease left: {lease:.3f} s at least, and {quiet_lease:.3f} s without a flood")
    print(f"MEASURED growth of the guard and the daemon: {growth} KiB")
    print(f"MEASURED failover: {with_flood:.2f} s, and {without_flood:.2f} s without a flood")
    assert lease > quiet_lease - MAX_LATE_SECONDS
    assert max(growth) < MAX_GROWTH_KIB
    assert with_flood < without_flood + MAX_DELAY_SECONDS

    ended = rf"tenure_ends .*term={term}\b"
    at_leisure(lambda: re.search(ended, old.journal("nefia-guard")), "the guard's event arrives")
    assert "Suppressed" not in old.journal("nefia-guard", "systemd-journald")

    def is_each_line_accounted_for() -> bool:
        return len(logged(old, "flood")) + dropped(old, "flood") == printed

    at_leisure(is_each_line_accounted_for, f"all {printed} lines are logged or counted", pause=2)
    print(f"MEASURED {printed} lines, of which {dropped(old, 'flood')} were counted as dropped")
