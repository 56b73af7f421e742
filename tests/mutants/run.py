"""Plant each mistake in a copy of the tree, and report which simulator or test notices it.

`python -m tests.mutants.run [--only NAME] [--seeds 200] [--seconds 30]` prints a Markdown table,
and fails unless each mutant is killed: by a checker's violation or a failed assertion. A mutant
that first causes any other exception, or whose tests do not end, is broken, because it shows
nothing about the checks. The simulator runs before the tests. Each mutant takes at most
`SIMULATION_TIMEOUT_SECONDS` plus `TESTS_TIMEOUT_SECONDS`.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from attrs import evolve, frozen

from tests import ROOT
from tests.mutants.failures import crash_in_text
from tests.mutants.mistakes import MISTAKES, Mutant
from tests.mutants.mutants import MUTANTS

COPIED = ("nefia", "tests", "fixtures")

SIMULATION_TIMEOUT_SECONDS = 300.0
TESTS_TIMEOUT_SECONDS = 300.0
CONTROL_TIMEOUT_SECONDS = 1200.0
"""The limit for running all mutants' tests on the unchanged tree."""
SHOWN_CHARACTERS = 110
SURVIVED, BROKEN = "SURVIVED", "BROKEN"
SIMULATOR, TEST = "simulator, ", "test: "

SIMULATORS = {
    "core": ("tests.simulation.core_simulator", "simulate(seed, float(sys.argv[2])).violation"),
    "proof": ("tests.simulation.proof_simulator", "simulate(seed).violation"),
    "corruptions": ("tests.simulation.corruptions", "simulate(seed).violation"),
    "provisioning": ("tests.simulation.provisioning", "simulate(seed, 30.0).violation"),
    "guard": ("tests.guard.guard_world", "simulate(seed, 200) and ''"),
}
"""Each simulator's module, and an expression that returns or raises a seed's violation."""
SIMULATION = """
import sys, nefia
from tests.mutants.failures import crash_in
from {} import simulate
assert nefia.__file__.startswith(sys.argv[3]), nefia.__file__
for seed in range(int(sys.argv[1])):
    try:
        violation = {}
    except Exception as error:
        if crash := crash_in(error):
            sys.exit(" ".join(crash.split()))
        violation = f"{{type(error).__name__}}: {{error}}"
    print(" ".join(violation.split()), flush=True)
    if violation:
        break
"""
"""This program prints one line for each seed: its violation, or an empty line. A crash ends it."""


@frozen
class Verdict:
    """`by` is empty if the mutant survived. `seeds_without` counts the seeds that found nothing,
    and is None if no simulator ran."""

    by: str = ""
    seeds_without: int | None = None
    crash: str = ""
    """The error of a broken mutant, which `by` has run into."""

    @property
    def is_killed(self) -> bool:
        return bool(self.by) and not self.crash


class NotApplicable(Exception):
    """The text that the mutant replaces does not occur exactly once."""


def planted(mutant: Mutant, root: Path = ROOT) -> str:
    """Return the mutated text of the mutant's file. Raises NotApplicable."""
    text = (root / mutant.file).read_text()
    found = text.count(mutant.old)
    if found != 1:
        raise NotApplicable(f"{mutant.name}: its text is {found} times in {mutant.file}, not once")
    return text.replace(mutant.old, mutant.new)


def copy_tree(target: Path) -> None:
    for name in COPIED:
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", target)


def judged(mutant: Mutant, seeds: int, seconds: float) -> Verdict:
    """Run the simulator and then the tests on the mutant."""
    with tempfile.TemporaryDirectory(prefix="nefia-mutant-") as directory:
        tree = Path(directory).resolve()
        copy_tree(tree)
        (tree / mutant.file).write_text(planted(mutant, tree))
        verdict = simulated(tree, mutant, seeds, seconds) if mutant.simulated else Verdict()
        if verdict.by:
            return verdict
        of_tests = tested(tree, mutant.tests, TESTS_TIMEOUT_SECONDS)
        return evolve(of_tests, seeds_without=verdict.seeds_without)


def control(mutants: Sequence[Mutant]) -> None:
    """Check that the mutants' tests pass on the unchanged tree. Raises RuntimeError."""
    with tempfile.TemporaryDirectory(prefix="nefia-mutant-") as directory:
        tree = Path(directory).resolve()
        copy_tree(tree)
        tests = tuple(sorted({test for mutant in mutants for test in mutant.tests}))
        if (verdict := tested(tree, tests, CONTROL_TIMEOUT_SECONDS)).by:
            raise RuntimeError(f"nothing is planted, and yet fails {verdict.by} {verdict.crash}")


def simulated(tree: Path, mutant: Mutant, seeds: int, seconds: float) -> Verdict:
    """Return the first seed with a violation, if the simulator finds one in time."""
    program = SIMULATION.format(*SIMULATORS[mutant.simulator])
    command = [sys.executable, "-c", program, str(seeds), str(seconds), str(tree)]
    try:
        end = subprocess.run(
            command, cwd=tree, capture_output=True, text=True, timeout=SIMULATION_TIMEOUT_SECONDS
        )
    except subprocess.TimeoutExpired as cut:
        # The mutant may have caused the hang, but a hang does not count as a diagnosis.
        return Verdict(seeds_without=(cut.stdout or b"").count(b"\n"))
    lines = end.stdout.splitlines()
    passed = lines.count("")
    seed = f"{SIMULATOR}seed {passed + 1}"
    if end.returncode != 0:
        return Verdict(seed, passed, last_line(end))
    if passed == len(lines):
        return Verdict(seeds_without=passed)
    if crash := crash_in_text(lines[-1]):
        return Verdict(seed, passed, crash)
    return Verdict(f"{seed}: {lines[-1]}", passed)


def tested(tree: Path, tests: tuple[str, ...], limit: float) -> Verdict:
    """Return the verdict of the first of `tests` that fails."""
    failure = tree / "first-failure.json"
    command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider"]
    command += ["-p", "tests.mutants.failures", f"--first-failure={failure}", *tests]
    # A process that a test starts in another directory must not import the unchanged checkout.
    environment = os.environ | {"PYTHONPATH": f"{tree}{os.pathsep}{ROOT}"}
    try:
        end = subprocess.run(
            command, cwd=tree, env=environment, capture_output=True, text=True, timeout=limit
        )
    except subprocess.TimeoutExpired:
        return Verdict(TEST + " ".join(tests), crash=f"no end within {limit:g} s")
    if end.returncode == 0:
        return Verdict()
    if not failure.exists():
        return Verdict(TEST + " ".join(tests), crash=last_line(end))
    test, crash = json.loads(failure.read_text())
    return Verdict(TEST + test, crash=crash)


def last_line(end: subprocess.CompletedProcess[str]) -> str:
    """Return why a program has failed, which is the last thing that it says."""
    said = (end.stdout + end.stderr).strip()
    return said.rpartition("\n")[2] or f"exit status {end.returncode}"


def row(mutant: Mutant, verdict: Verdict) -> str:
    if verdict.by.startswith(TEST):
        shown = f"`{verdict.by.removeprefix(TEST)}`"
    else:
        shown = shortened(verdict.by or SURVIVED)
    if verdict.crash:
        shown = f"{BROKEN}, {shown}: {shortened(verdict.crash)}"
    without = "not asked" if verdict.seeds_without is None else str(verdict.seeds_without)
    return f"| {mutant.mistake} | {mutant.name} | {shown.replace('|', '/')} | {without} |"


def shortened(text: str) -> str:
    return text if len(text) <= SHOWN_CHARACTERS else text[: SHOWN_CHARACTERS - 3] + "..."


def outcome(verdict: Verdict) -> str:
    return BROKEN if verdict.crash else verdict.by.partition(" ")[0].strip(",:") or SURVIVED


def summary(verdicts: Sequence[tuple[Mutant, Verdict]]) -> str:
    survived = sorted({mutant.mistake for mutant, verdict in verdicts if not verdict.by})
    by_simulator = sorted({m.mistake for m, verdict in verdicts if outcome(verdict) == "simulator"})
    kinds = Counter(outcome(verdict) for _, verdict in verdicts)
    said = ", ".join(f"{kind}: {kinds[kind]}" for kind in sorted(kinds))
    lines = [
        f"{len(verdicts)} mutants of {len({m.mistake for m, _ in verdicts})} mistakes; {said}",
        f"mistakes that the simulator notices: {', '.join(map(str, by_simulator)) or 'none'}",
        *(f"mistake {number} is survived: {MISTAKES[number]}" for number in survived),
        *(
            f"{mutant.name!r} is broken: repair it, or name a test that asserts what it breaks"
            for mutant, verdict in verdicts
            if verdict.crash
        ),
    ]
    return "\n".join(lines)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.run", description=__doc__)
    parser.add_argument("--only", default="", help="mutants whose name has this in it")
    parser.add_argument("--seeds", type=int, default=200, help="at most, for each (default 200)")
    parser.add_argument("--seconds", type=float, default=30.0, help="simulated for each seed")
    cores = len(os.sched_getaffinity(0))
    parser.add_argument("--jobs", type=int, default=cores, help="at a time (default: all cores)")
    options = parser.parse_args(arguments)
    chosen = [mutant for mutant in MUTANTS if options.only in mutant.name]
    if not chosen:
        parser.error(f"no mutant's name has {options.only!r} in it")
    for mutant in chosen:
        planted(mutant)
    control(chosen)
    print("| mistake | planted | noticed by | seeds without |\n|---|---|---|---|", flush=True)
    verdicts: list[tuple[Mutant, Verdict]] = []
    judge = partial(judged, seeds=options.seeds, seconds=options.seconds)
    with ThreadPoolExecutor(options.jobs) as pool:
        for mutant, verdict in zip(chosen, pool.map(judge, chosen), strict=True):
            print(row(mutant, verdict), flush=True)
            verdicts.append((mutant, verdict))
    print(f"\n{summary(verdicts)}")
    return 0 if all(verdict.is_killed for _, verdict in verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
