"""Run the gate of a release, or the named stages, and print their results.

The exit status is 0 only if each of them has passed. The results and the logs are kept in
.nox/release-check/, in a directory for each version of nefia.
"""

import argparse
import ast
import fcntl
import json
import shlex
import signal
import sys
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path

import nefia
from tests import ROOT
from tests.release_check import results
from tests.release_check.commands import POLL_SECONDS, run_all, spelled_out
from tests.release_check.needs import first_unmet
from tests.release_check.results import NOT_RUN, PASSED, Result
from tests.release_check.selection import named
from tests.release_check.stage import FULL, LIMIT_MINUTES, NORMAL, SHORT, Stage
from tests.release_check.stages import STAGES

DIRECTORY = Path(".nox/release-check", nefia.__version__)
RESULTS = DIRECTORY / "results.txt"
DEFAULT_JOBS = 3
"""Most stages mainly wait. On two cores, more can starve their daemons until a lease runs out."""


def first_seed(text: str) -> int:
    """Similar texts, such as two dates, get seeds that are far apart."""
    return zlib.crc32(text.encode()) >> 4


def report(stage: Stage, message: str) -> None:
    print(f"{time.strftime('%H:%M')} {stage}: {message}", flush=True)


class Runner:
    """Runs stages in threads, and records their results, even if they are interrupted."""

    def __init__(self, checkout: Path, seed: int) -> None:
        self._checkout = checkout
        self._seed = seed
        self._interrupted = threading.Event()
        self._installing = threading.Lock()  # apt refuses to run twice.

    def run(self, stages: Sequence[Stage], jobs: int) -> None:
        """Start the stages in order, up to `jobs` at a time unless one must be alone."""
        with suppress(KeyboardInterrupt):
            for alone, group in groupby(stages, key=lambda stage: stage.alone):
                self._side_by_side(list(group), 1 if alone else jobs)

    def _side_by_side(self, stages: Sequence[Stage], jobs: int) -> None:
        with ThreadPoolExecutor(jobs) as pool:
            try:
                running = {pool.submit(self._run, stage, jobs) for stage in stages}
                while running:
                    # Only this thread runs a signal's handler, and not every signal wakes it.
                    ended, running = wait(running, POLL_SECONDS)
                    for run in ended:
                        run.result()
            except BaseException:
                self._interrupted.set()
                raise

    def _run(self, stage: Stage, jobs: int) -> None:
        if self._interrupted.is_set():
            return
        commit = results.commit_of(self._checkout)
        began = time.monotonic()
        outcome, reason = self._attempt(stage, jobs)
        minutes = f"{(time.monotonic() - began) / 60:.1f}"
        results.append(self._checkout / RESULTS, Result(commit, str(stage), outcome, minutes))
        report(stage, f"{outcome}. {reason}".strip())

    def _attempt(self, stage: Stage, jobs: int) -> tuple[str, str]:
        """Return the outcome, and its reason."""
        with self._installing:
            need = first_unmet(stage.needs)
        if need:
            return NOT_RUN, f"needs {need.name}"
        log = DIRECTORY / f"{stage.name}-{time.strftime('%Y%m%dT%H%M%S')}.log"
        report(stage, f"see {log}")
        commands = stage.commands(self._seed)
        minutes = LIMIT_MINUTES[stage.form] * jobs
        return run_all(commands, self._checkout, self._checkout / log, minutes, self._interrupted)


@contextmanager
def locked(checkout: Path) -> Iterator[None]:
    with (checkout / DIRECTORY.parent / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("A check is already running in this checkout. --table shows its progress.")
        yield


def parse(arguments: Sequence[str] | None, stages: Sequence[Stage]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="nox -s release --", description=__doc__, allow_abbrev=False
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="STAGE",
        help="or a group, or gate (the default), or long for all that the gate leaves out",
    )
    forms = parser.add_mutually_exclusive_group()
    form = {"dest": "form", "action": "store_const"}
    forms.add_argument("--short", const=SHORT, help="only a sample of each stage", **form)
    forms.add_argument("--full", const=FULL, help="soaks of an hour, and more rounds", **form)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--table", action="store_true", help="only print the results so far")
    modes.add_argument("--list", action="store_true", help="only print what each shows and runs")
    modes.add_argument("--json", action="store_true", help="only print the stages' names, as JSON")
    parser.add_argument(
        "--jobs", type=int, default=DEFAULT_JOBS, metavar="N", help="stages at a time (%(default)s)"
    )
    parser.add_argument(
        "--seeds",
        default=nefia.__version__,
        metavar="TEXT",
        help="derive the seeds from this, such as a date, instead of nefia's version",
    )
    # nox passes this before it installs anything. It does all but run the stages.
    parser.add_argument("--preflight", action="store_true", help=argparse.SUPPRESS)
    parser.set_defaults(form=NORMAL)
    options = parser.parse_intermixed_args(arguments)
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    chosen = {}
    for name in options.names or ["gate"]:
        found = named(name, stages, options.form)
        if not found:
            parser.error(f"no such stage: {name}; there are {', '.join(s.name for s in stages)}")
        chosen |= {str(stage): stage for stage in found}
    options.stages = list(chosen.values())
    return options


def subjects(stage: Stage) -> list[str]:
    """Return the first line of the docstring of each module that the stage names."""
    files: list[Path] = []
    for program, *arguments in stage.commands():
        module = ROOT / f"{program.replace('.', '/')}.py"
        if module.is_file():
            files.append(module)
        for path in (ROOT / each for each in arguments if each.startswith("tests/trials/")):
            files += sorted(path.glob("test_*.py")) if path.is_dir() else [path]
    docstrings = (ast.get_docstring(ast.parse(each.read_text())) for each in dict.fromkeys(files))
    return [each.splitlines()[0] for each in docstrings if each]


def describe(stage: Stage, seed: int) -> None:
    needs = ", ".join(dict.fromkeys(need.name for need in stage.needs))
    print(stage)
    for subject in subjects(stage):
        print(f"    # {subject}")
    if needs:
        print(f"    # It needs {needs}.")
    for command in stage.commands(seed):
        print(f"    {shlex.join(spelled_out(command, 'python'))}")


def sum_up(stages: Sequence[Stage], runs: Sequence[Result]) -> int:
    """Print the stages' runs, and return the exit status.

    A stage's last run counts. Its earlier runs are shown too, so that a repetition hides nothing.
    """
    rows = []
    unpassed = []
    for name in map(str, stages):
        own = [run for run in runs if run.stage == name] or [Result("-", name, NOT_RUN, "-")]
        rows += own
        if own[-1].outcome != PASSED:
            unpassed.append(name)
    print(f"\n{results.table(rows)}\n")
    print(f"{len(stages) - len(unpassed)} of {len(stages)} stages have passed.")
    if unpassed:
        print(f"To run the others: nox -s release -- {' '.join(unpassed)}")
    return 1 if unpassed else 0


def main(
    arguments: Sequence[str] | None = None, stages: Sequence[Stage] = STAGES, checkout: Path = ROOT
) -> int:
    options = parse(arguments, stages)
    seed = first_seed(options.seeds)
    if options.json:
        print(json.dumps([str(stage) for stage in options.stages]))
        return 0
    if options.list:
        for stage in options.stages:
            describe(stage, seed)
        return 0
    earlier = results.read(checkout / RESULTS)
    if options.table:
        return sum_up(options.stages, earlier)

    (checkout / DIRECTORY).mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with locked(checkout):
        if options.preflight:
            return 0
        Runner(checkout, seed).run(options.stages, options.jobs)
    status = sum_up(options.stages, results.read(checkout / RESULTS)[len(earlier) :])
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
