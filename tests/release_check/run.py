"""Run the stages that have not yet passed on this source tree, and print the table of all.

The exit status is 0 only if each chosen stage has passed on this tree, in the form asked for or a
longer one. The results, the table and the logs are kept in .nox/release-check/.
"""

from __future__ import annotations

import argparse
import fcntl
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path

from tests import ROOT
from tests.release_check.archive import export_results, import_results
from tests.release_check.commands import run_all
from tests.release_check.needs import first_unmet
from tests.release_check.record import FAILED, NOT_RUN, PASSED, Record
from tests.release_check.source_tree import SourceTree
from tests.release_check.stage import FULL, LIMIT_MINUTES, NORMAL, SHORT, Stage
from tests.release_check.stages import STAGES

DIRECTORY = Path(".nox/release-check")


def first_seed(tree: SourceTree) -> int:
    """Each product gets fresh seeds. No second attempt or edit of a test escapes a failed one."""
    return int(tree.product[:7], 16)


def state_for(stage: Stage, tree: SourceTree) -> object:
    """Return a value that differs after any edit that bears on the stage."""
    return tree.id_for(stage), tree.modification_times(stage)


def report(stage: Stage, message: str) -> None:
    print(f"{time.strftime('%H:%M')} {stage.name}: {message}", flush=True)


class Runner:
    """Runs stages in threads, and records their results, even if they are interrupted."""

    def __init__(self, record: Record, checkout: Path) -> None:
        self._record = record
        self._checkout = checkout
        self._product = record.tree.product
        self.product_has_changed = False
        """Then no more stages start, since the packages that nox installed may be stale."""
        self._interrupted = threading.Event()
        self._recording = threading.Lock()
        self._installing = threading.Lock()  # apt refuses to run twice.

    def run(self, stages: Sequence[Stage], form: str, jobs: int) -> None:
        """Start the stages in order, up to `jobs` at a time unless one must be alone."""
        with suppress(KeyboardInterrupt):
            for alone, group in groupby(stages, key=lambda stage: stage.alone):
                self._side_by_side(list(group), form, 1 if alone else jobs)
        self._record.tree = SourceTree(self._checkout)

    def _side_by_side(self, stages: Sequence[Stage], form: str, jobs: int) -> None:
        with ThreadPoolExecutor(jobs) as pool:
            try:
                runs = [pool.submit(self._run, each, each.form(form), jobs) for each in stages]
                for run in as_completed(runs):
                    run.result()
            except BaseException:
                self._interrupted.set()
                raise

    def _run(self, stage: Stage, form: str, jobs: int) -> None:
        if self._interrupted.is_set() or self.product_has_changed:
            return
        with self._recording:
            tree = self._record.tree = SourceTree(self._checkout)
            if tree.product != self._product:
                self.product_has_changed = True
                return
            before = state_for(stage, tree)
            number = self._record.begin(stage, form)
            log = DIRECTORY / self._record.results[number].log
        report(stage, f"see {log}")
        began, outcome, reason = time.monotonic(), NOT_RUN, "interrupted"
        try:
            with self._installing:
                need = first_unmet(stage.needs)
            if need:
                reason = f"needs {need.name}"
                return
            commands = stage.commands(form, first_seed(tree))
            minutes = LIMIT_MINUTES[form] * jobs
            ended = run_all(
                commands, self._checkout, self._checkout / log, minutes, self._interrupted
            )
            if ended[0] == PASSED and state_for(stage, SourceTree(self._checkout)) != before:
                ended = NOT_RUN, "the source tree changed while it ran"
            outcome, reason = ended
        finally:
            if outcome == FAILED:
                reason = f"{reason} ({log.name})"
            with self._recording:
                self._record.end(number, outcome, reason, time.monotonic() - began)
            report(stage, f"{outcome}. {reason}".strip())


@contextmanager
def locked(checkout: Path) -> Iterator[None]:
    with (checkout / DIRECTORY / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("A check is already running in this checkout. --table shows its progress.")
        yield


def named(name: str, stages: Sequence[Stage]) -> list[Stage]:
    """Return the stage of this name, or the group: `mutants` means `mutants-1` and so on."""
    return [stage for stage in stages if name in (stage.name, stage.name.partition("-")[0])]


def parse(arguments: Sequence[str] | None, stages: Sequence[Stage]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="nox -s release --", description=__doc__, allow_abbrev=False
    )
    parser.add_argument("names", nargs="*", metavar="STAGE", help="or a group (default: all)")
    forms, form = parser.add_mutually_exclusive_group(), {"dest": "form", "action": "store_const"}
    forms.add_argument("--short", const=SHORT, help="only a sample of each stage", **form)
    forms.add_argument("--full", const=FULL, help="soaks of an hour, and more rounds", **form)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--again", action="store_true", help="also the stages that have passed")
    modes.add_argument("--table", action="store_true", help="only print the table")
    modes.add_argument("--list", action="store_true", help="only print the commands and needs")
    modes.add_argument(
        "--export", type=Path, metavar="FILE", help="only write the results and logs to a ZIP file"
    )
    modes.add_argument(
        "--import",
        dest="imports",
        action="append",
        type=Path,
        metavar="FILE",
        help="only add what --export wrote to the results; may be repeated",
    )
    parser.add_argument(
        "--jobs", type=int, default=2, metavar="N", help="stages at a time (default: 2)"
    )
    # nox passes this before it installs anything. It does all but run the stages.
    parser.add_argument("--preflight", action="store_true", help=argparse.SUPPRESS)
    parser.set_defaults(form=NORMAL)
    options = parser.parse_intermixed_args(arguments)
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if (options.export or options.imports) and (options.names or options.form != NORMAL):
        parser.error("--export and --import take one file with all results, and no stage or form")
    for name in options.names:
        if not named(name, stages):
            parser.error(f"no such stage: {name}; there are {', '.join(s.name for s in stages)}")
    chosen = {stage.name: stage for name in options.names for stage in named(name, stages)}
    options.stages = [*chosen.values()] or stages
    return options


def describe(stage: Stage, form: str, seed: int) -> None:
    needs = ", ".join(dict.fromkeys(need.name for need in stage.needs))
    print(f"{stage.name}, which needs {needs}" if needs else stage.name)
    for command in stage.commands(form, seed):
        print(f"    python -m {shlex.join(command)}")


def main(
    arguments: Sequence[str] | None = None, stages: Sequence[Stage] = STAGES, checkout: Path = ROOT
) -> int:
    options = parse(arguments, stages)
    chosen, form = options.stages, options.form
    (checkout / DIRECTORY).mkdir(parents=True, exist_ok=True)
    record = Record(checkout / DIRECTORY / "results.json", SourceTree(checkout))
    if options.export:
        if options.export.resolve().is_relative_to(checkout.resolve()):
            sys.exit(
                f"Nothing was exported: {options.export} is in the checkout, where a new file can "
                "outdate all results. Choose a place outside it."
            )
        export_results(record, checkout / DIRECTORY, options.export)
        return 0
    if options.imports:
        with locked(checkout):
            for path in options.imports:
                import_results(record, checkout / DIRECTORY, path, {each.name for each in stages})
        return 0
    if options.list:
        for stage in chosen:
            describe(stage, form, first_seed(record.tree))
        return 0
    runner = Runner(record, checkout)
    if not options.table:
        due = [stage for stage in chosen if options.again or not record.has_passed(stage, form)]
        with locked(checkout):
            if options.preflight:
                return 0
            if skipped := ", ".join(stage.name for stage in chosen if stage not in due):
                print(f"Skipping what has passed on this tree, unless you add --again: {skipped}")
            runner.run(due, form, options.jobs)
    passed = [stage for stage in stages if record.has_passed(stage, form)]
    summary = (
        f"{record.table(stages)}\n\n{len(passed)} of {len(stages)} stages have passed "
        f"in the {form} form on product {record.tree.product}.\n{record.durations(stages)}\n"
    )
    (checkout / DIRECTORY / "table.md").write_text(summary)
    print(f"\n{summary}", end="")
    if runner.product_has_changed:
        print("The check stopped early, because the product has changed. Start it again.")
        return 1
    return 0 if all(stage in passed for stage in chosen) else 1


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
