"""Follows docs/guides/scheduled-jobs.md on Debian machines with systemd. It needs root.

    python -m tests.trials.scheduled_jobs [--rounds N] [--patient]

Only the period is shorter than the page's. In each round the leader is killed and loses its power
just before the timers fire, and is switched over and restarted while the job runs. The job must
begin and end once for each period.
"""

from __future__ import annotations

import time
from collections import Counter
from functools import partial

from tests.lab.machines.nspawn import Machine
from tests.manual.pages import blocks
from tests.trials.hub import Hub
from tests.trials.page_site import CRASHES, PLANNED, follow, formed, healthy, parser_for, tasks_of
from tests.waiting import at_leisure

PAGE = "docs/guides/scheduled-jobs.md"
PERIOD_SECONDS = 15
LEAD_SECONDS = 1.0
"""A crash comes this long before a period begins, so that the timers find no leader."""
JOB = """#!/bin/sh
echo "${NEFIA_TASK_KEY#report@}" >>/var/log/report.begun
sleep 3
echo "${NEFIA_TASK_KEY#report@}" >>/var/log/report.ended
"""


def set_up(hub: Hub) -> None:
    service, unit, timer, enable, *_ = blocks(PAGE)
    for machine in hub.machines:
        (machine.root / "usr/local/bin/report").write_text(JOB)
        (machine.root / "usr/local/bin/report").chmod(0o755)
    follow(hub, hub.machines[0], service)
    hub.type(hub.machines[0], "nefia config push --yes")
    for machine in hub.machines:
        follow(hub, machine, unit, unit.text.replace("--period 1h", f"--period {PERIOD_SECONDS}s"))
        follow(hub, machine, timer, timer.text.replace("hourly", f"*:*:0/{PERIOD_SECONDS}"))
        follow(hub, machine, enable)


def periods(machines: list[Machine], what: str) -> Counter[int]:
    """Count the periods for which the job has `begun` or `ended`, on all machines together."""
    logs = [machine.root / f"var/log/report.{what}" for machine in machines]
    return Counter(int(word) for log in logs if log.exists() for word in log.read_text().split())


def has(machines: list[Machine], what: str, period: int) -> bool:
    return period in periods(machines, what)


def next_period() -> int:
    return (int(time.time() + LEAD_SECONDS) // PERIOD_SECONDS + 1) * PERIOD_SECONDS


def main() -> None:
    parser = parser_for("scheduled_jobs")
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    faults = (*PLANNED, *CRASHES) * options.rounds
    with formed(options) as hub:
        machines = list(hub.machines)
        set_up(hub)
        first = next_period()
        for fault in faults:
            leader = healthy(hub)
            period = next_period()
            if fault in CRASHES:
                time.sleep(max(period - LEAD_SECONDS - time.time(), 0))
            else:
                at_leisure(partial(has, machines, "begun", period), "the job has begun")
            fault(hub, leader)
            at_leisure(partial(has, machines, "ended", period), "the job has ended")
        last = next_period()
        at_leisure(partial(has, machines, "ended", last), "the job runs after the faults")
        wanted = range(first, last + 1, PERIOD_SECONDS)
        for what in ("begun", "ended"):
            counts = periods(machines, what)
            assert [counts[period] for period in wanted] == [1] * len(wanted), (what, counts)
        keys = Counter(task["key"] for task in tasks_of(healthy(hub), "report"))
        assert {keys[f"report@{period}"] for period in wanted} == {1}
        follow(hub, machines[0], blocks(PAGE)[-1])
        used = sum(bool(periods([machine], "ended")) for machine in machines)
    print(f"{len(wanted)} periods, {len(faults)} faults, {used} machines: the job ran once in each")


if __name__ == "__main__":
    main()
