"""Run the two gates of a release, or the named stages, and print their results.

Whatever has passed on this commit is left out, so the same command continues an interrupted run.
The exit status is 0 only if each stage has passed. Results and logs are in .nox/release-check/.
"""

import argparse
import fcntl
import shlex
import signal
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path

import nefia
from tests import ROOT
from tests.release_check import commands, needs, results
from tests.release_check.results import FAILED, NOT_RUN, PASSED, STARTED, Result
from tests.release_check.stages import FORMS, GATES, MACHINES, NODES, Stage, all_stages, named

DIRECTORY = Path(".nox/release-check")
DEFAULT_JOBS = 3
"""Most stages mainly wait. On two cores, more can starve their daemons until a lease runs out."""
LIMIT_MINUTES = {"short": 120, "normal": 120, "full": 540}
"""A stage that takes longer is taken to hang."""
INSTALLERS = {NODES: needs.install_for_nodes, MACHINES: needs.install_for_machines}


def first_seed(text: str) -> int:
    """Similar texts, such as two dates, get seeds that are far apart."""
    return zlib.crc32(text.encode()) >> 4


def report(stage: Stage, message: str) -> None:
    print(f"{time.strftime('%H:%M')} {stage.name}: {message}", flush=True)


class Record:
    """What has run with one form and seed. A pass counts only on its own commit, unless kept."""

    def __init__(self, checkout: Path, form: str, seed: int, keeps_passes: bool) -> None:
        self.checkout = checkout
        self.directory = checkout / DIRECTORY / nefia.__version__ / f"{form}-{seed}"
        self._file = self.directory / "results.txt"
        self._keeps_passes = keeps_passes

    def add(self, result: Result) -> None:
        results.append(self._file, result)

    def runs_of(self, stage: Stage) -> list[Result]:
        """Return the stage's runs, oldest first."""
        own = [run for run in results.read(self._file) if run.stage == stage.name]
        return [run for run in own[:-1] if run.outcome != STARTED] + own[-1:]

    def outcome_of(self, stage: Stage, commit: str) -> str | None:
        """Return the outcome of the stage's last run, or None if no run counts for this commit."""
        runs = self.runs_of(stage)
        if runs and (runs[-1].commit == commit or self._keeps_passes):
            return runs[-1].outcome
        return None

    def resumed_outcome_of(self, stage: Stage, commit: str) -> str | None:
        """As `outcome_of`. With edited files nothing resumes, since they may have changed again."""
        if commit.endswith("+") and not self._keeps_passes:
            return None
        return self.outcome_of(stage, commit)

    def failed_tests_of(self, stage: Stage) -> list[str]:
        """Return the tests that have failed in any run, even if they have passed since."""
        file = self.file_of(stage, ".failed")
        return sorted(set(file.read_text().splitlines())) if file.exists() else []

    def file_of(self, stage: Stage, suffix: str) -> Path:
        return self.directory / f"{stage.name.replace('/', '-')}{suffix}"


class Runner:
    """Runs stages in threads, and records their results, even if they are interrupted."""

    def __init__(self, record: Record, minutes: float) -> None:
        self._record = record
        self._minutes = minutes
        self._interrupted = threading.Event()

    def run(self, stages: Sequence[Stage], jobs: int) -> None:
        """Start the stages in order, up to `jobs` at a time unless one must be alone."""
        with suppress(KeyboardInterrupt):
            for alone, group in groupby(stages, key=lambda stage: stage.alone):
                self._side_by_side(list(group), 1 if alone else jobs)

    def _side_by_side(self, stages: Sequence[Stage], jobs: int) -> None:
        with ThreadPoolExecutor(jobs) as pool:
            try:
                running = {pool.submit(self._run, stage) for stage in stages}
                while running:
                    # Only this thread runs a signal's handler, and not every signal wakes it.
                    ended, running = wait(running, commands.POLL_SECONDS)
                    for run in ended:
                        run.result()
            except BaseException:
                self._interrupted.set()
                raise

    def _run(self, stage: Stage) -> None:
        if self._interrupted.is_set():
            return
        record = self._record
        commit = results.commit_of(record.checkout)
        command = stage.command
        if command[0] == "pytest":
            passed_tests = record.file_of(stage, ".passed")
            if record.resumed_outcome_of(stage, commit) is None:
                passed_tests.unlink(missing_ok=True)
            command += (f"--resume={passed_tests}",)
        record.add(Result(commit, stage.name, STARTED, "-"))
        log = record.file_of(stage, f"-{time.strftime('%Y%m%dT%H%M%S')}.log")
        report(stage, f"see {log.relative_to(record.checkout)}")
        began = time.monotonic()
        outcome, reason = commands.run(
            command, record.checkout, log, self._minutes, self._interrupted
        )
        record.add(Result(commit, stage.name, outcome, f"{(time.monotonic() - began) / 60:.1f}"))
        report(stage, f"{outcome}. {reason}".strip())


def pending(stages: Sequence[Stage], record: Record) -> list[Stage]:
    """Return the stages that have yet to pass, in the order in which they run.

    Stages that have failed come last, so that each of several short runs gets further.
    """
    commit = results.commit_of(record.checkout)
    outcomes = {stage: record.resumed_outcome_of(stage, commit) for stage in stages}
    unpassed = [stage for stage in stages if outcomes[stage] != PASSED]
    return sorted(unpassed, key=lambda stage: (outcomes[stage] == FAILED, stage.alone))


@contextmanager
def locked(checkout: Path) -> Iterator[None]:
    (checkout / DIRECTORY).mkdir(parents=True, exist_ok=True)
    with (checkout / DIRECTORY / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("A check is already running in this checkout. --table shows its progress.")
        yield


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="nox -s release --", description=__doc__, allow_abbrev=False
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="nodes, machines, a stage or its subject")
    add("--keep", action="store_true", help="after a fix: keep the passes of earlier commits")
    add("--form", choices=FORMS, default="short", help="how many rounds and seeds (%(default)s)")
    add(
        "--seeds",
        default=nefia.__version__,
        metavar="TEXT",
        help="derive the seeds from this, such as a date, instead of nefia's version",
    )
    add("--jobs", type=int, default=DEFAULT_JOBS, metavar="N", help="at a time (%(default)s)")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--table", action="store_true", help="only print the results so far")
    modes.add_argument("--list", action="store_true", help="only print each stage's command")
    # nox passes this before it installs anything. It refuses bad options, and a second check.
    add("--preflight", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args(arguments)
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    return options


def chosen(names: Sequence[str], stages: Sequence[Stage]) -> list[Stage]:
    found: list[Stage] = []
    for name in names:
        if not named(name, stages):
            sys.exit(f"There is no stage {name}. --list shows the stages.")
        found += named(name, stages)
    return list(dict.fromkeys(found))


def sum_up(stages: Sequence[Stage], record: Record) -> int:
    """Print the stages' runs, and return the exit status.

    A stage's last run counts. Its earlier runs are shown too, so that a repetition hides nothing.
    """
    commit = results.commit_of(record.checkout)
    rows = []
    for stage in stages:
        rows += record.runs_of(stage) or [Result("-", stage.name, NOT_RUN, "-")]
    passed = [stage for stage in stages if record.outcome_of(stage, commit) == PASSED]
    print(f"\n{results.table(rows)}\n")
    if failed := [test for stage in stages for test in record.failed_tests_of(stage)]:
        print("These tests have failed at least once:", *failed, sep="\n    ", end="\n\n")
    print(f"{len(passed)} of {len(stages)} stages have passed.")
    if len(passed) == len(stages):
        return 0
    print("The same command runs the others. After a fix, add --keep.")
    return 1


def main(
    arguments: Sequence[str] | None = None,
    find_stages: Callable[[str, int], Sequence[Stage]] = all_stages,
    checkout: Path = ROOT,
) -> int:
    options = parse(arguments)
    seed = first_seed(options.seeds)
    stages = chosen(options.names or GATES, find_stages(options.form, seed))
    record = Record(checkout, options.form, seed, options.keep)
    if options.list:
        for stage in stages:
            print(f"{stage.name} ({stage.gate})\n    python -m {shlex.join(stage.command)}")
        return 0
    if options.table:
        return sum_up(stages, record)

    began = time.monotonic()
    with locked(checkout):
        if options.preflight:
            return 0
        record.directory.mkdir(parents=True, exist_ok=True)
        unpassed = pending(stages, record)
        for gate in dict.fromkeys(stage.gate for stage in unpassed):
            INSTALLERS[gate]()
        Runner(record, LIMIT_MINUTES[options.form]).run(unpassed, options.jobs)
    status = sum_up(stages, record)
    print(f"This run took {(time.monotonic() - began) / 60:.1f} minutes.")
    return status


def interrupt_on_signals() -> None:
    """A stage has its own process group, so it would outlive a check that a signal has ended."""
    # A shell's background job ignores SIGINT, and the commands would inherit that.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # Under nohup, the check goes on.
        signal.signal(signal.SIGHUP, signal.default_int_handler)


if __name__ == "__main__":
    interrupt_on_signals()
    sys.exit(main())
