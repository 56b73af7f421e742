"""Simulate many seeds: `python -m tests.simulation.run --seeds 300 --seconds 60`.

By default this runs the core and daemon simulators on all cores, the daemon with a tenth of the
seeds at half the length, and ends with a table. `--kind` selects one simulator, which gets all
seeds and seconds. `hostile` is the core with a member that lies, `hostile-member` the daemon with
one, and `hostile-clients` the daemon with clients that send arbitrary requests. `availability`
checks that the daemon's services move when another node would do better, and only then.
`jobs` lets services fail while others stop slowly, or finish their jobs.
`kv` is the daemon with clients of the key-value store.
`provisioning` is the daemon with mTLS, pushes, renewals, CA rotations and invitations.

A seed with a violation prints the command that replays it. `--seed S --transcript` prints one line
for each event of that seed.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path

from tests.simulation.jobs import (
    SIMULATORS,
    Job,
    Plan,
    perform,
    plans,
    unequal_under_hash_seeds,
)
from tests.simulation.pool import Aborted, outcomes
from tests.simulation.report import Report, Totals, table

PROGRESS_SECONDS = 30.0
MAX_REPEATED = 20
"""The most violations that are repeated after the table."""

LIMIT_BASE_SECONDS = 120.0
LIMIT_FACTOR = 5.0
"""A seed is aborted after `LIMIT_BASE_SECONDS` plus this multiple of its simulated time. Even the
daemon needs only a thirtieth of that."""


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.run",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--kind", choices=SIMULATORS, help="only this simulator (default both)")
    parser.add_argument("--seeds", type=int, default=100, help="how many (default 100)")
    parser.add_argument("--first", type=int, default=0, help="the first of them (default 0)")
    parser.add_argument("--seed", type=int, help="this one only, here and now")
    parser.add_argument("--seconds", type=float, default=60.0, help="simulated, before healing")
    cores = len(os.sched_getaffinity(0))
    parser.add_argument("--jobs", type=int, default=cores, help="processes (default: all cores)")
    parser.add_argument("--transcript", action="store_true", help="with --seed: all that happens")
    parser.add_argument(
        "--histories", type=Path, help="directory for what the daemon's clients saw, a file a seed"
    )
    parser.add_argument(
        "--hash-seeds", type=int, default=0, help="first compare so many short seeds under two"
    )
    options = parser.parse_args(arguments)
    if options.histories and options.kind not in (None, "daemon"):
        parser.error(f"the {options.kind} simulator has no clients' histories")
    if min(options.seeds, options.jobs) < 1 or options.seconds <= 0:
        parser.error("--seeds, --jobs and --seconds have to be above 0")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_arguments(arguments)
    if options.histories:
        options.histories.mkdir(parents=True, exist_ok=True)
    if options.seed is not None:
        chosen = plans(options.kind, options.seed, 1, options.seconds)
        jobs = chain.from_iterable(plan.jobs(options.histories) for plan in chosen)
        return max(replay_seed(job, options.transcript) for job in jobs)
    chosen = plans(options.kind, options.first, options.seeds, options.seconds)
    totals = {plan.kind: Totals() for plan in chosen}
    unequal = compared(totals, range(options.first, options.first + options.hash_seeds))
    violated = run_seeds(chosen, totals, options.jobs, options.histories)
    for kind, total in totals.items():
        print(f"\n{kind}, also counted: {total.others()}")
    print(f"\n{table(totals)}")
    print(*violated[:MAX_REPEATED], sep="\n")
    return 1 if violated or unequal else 0


def replay_seed(job: Job, transcript: bool) -> int:
    """Run one seed and print what happens."""
    report = perform(job, transcript=transcript)
    for line in report.transcript:
        print(line)
    said = report.violation or "all promises held"
    print(f"{job.kind} seed {job.seed}: {said}; trace {report.trace_hash}")
    return 1 if report.violation else 0


def compared(totals: dict[str, Totals], seeds: range) -> bool:
    """Return whether the trace of any of these short seeds depends on the hash seed."""
    found = False
    for kind, total in totals.items() if seeds else ():
        print(f"{kind}: {len(seeds)} short seeds under two hash seeds", flush=True)
        unequal = unequal_under_hash_seeds(kind, seeds)
        total.compared, total.equal = len(seeds), len(seeds) - len(unequal)
        for seed in unequal:
            found = True
            print(f"VIOLATION: {kind} seed {seed} depends on PYTHONHASHSEED", flush=True)
    return found


def run_seeds(
    chosen: Sequence[Plan], totals: dict[str, Totals], processes: int, histories: Path | None
) -> list[str]:
    """Run all seeds, and return the first violations with their replay commands."""
    limit = LIMIT_BASE_SECONDS + LIMIT_FACTOR * max(plan.seconds for plan in chosen)
    jobs = chain.from_iterable(plan.jobs(histories) for plan in chosen)
    violated: list[str] = []
    shown = time.monotonic()
    for job, outcome in outcomes(perform, jobs, processes, limit):
        report = Report(job.seed, outcome.reason) if isinstance(outcome, Aborted) else outcome
        totals[job.kind].add(report)
        if report.violation:
            said = f"VIOLATION in {job.kind} seed {job.seed} {report.violation}"
            print(f"{said}\n  replay: {job.replay}", flush=True)
            if len(violated) < MAX_REPEATED:
                violated.append(f"{said}\n  replay: {job.replay}")
        if time.monotonic() - shown > PROGRESS_SECONDS:
            shown = time.monotonic()
            print(progress(chosen, totals), flush=True)
    return violated


def progress(chosen: Iterable[Plan], totals: dict[str, Totals]) -> str:
    return "; ".join(
        f"{plan.kind}: {totals[plan.kind].seeds} of {plan.seeds} seeds, "
        f"{totals[plan.kind].violations} violations"
        for plan in chosen
    )


if __name__ == "__main__":
    sys.exit(main())
