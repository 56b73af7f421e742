"""Plant each mistake in a copy of the tree, and report which seed and which test notice it.

This prints a Markdown table. It fails unless each mutant is killed by its simulator, if it has one,
and by its tests, if it has any. Only a checker's violation or a failed assertion kills. A mutant
that first causes any other exception or a hang is broken, because it shows nothing about the
checks. At the end, the seeds and tests that have killed must pass on the unchanged tree.
"""

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from queue import SimpleQueue

from attrs import frozen

from tests.mutants.mistakes import Mutant
from tests.mutants.mutants import MUTANTS
from tests.mutants.seeds import SIMULATORS
from tests.mutants.tree import Tree, Verdict, copied_tree, planted

SHOWN_CHARACTERS = 130
KILLED, SURVIVED, BROKEN = "killed", "SURVIVED", "BROKEN"
HEADER = "| mistake | planted | simulator | test | seconds |\n|---|---|---|---|---|"


@frozen
class Result:
    """A verdict is None if the mutant has no such check."""

    mutant: Mutant
    of_simulator: Verdict | None
    of_tests: Verdict | None
    seconds: float = 0.0

    @property
    def outcome(self) -> str:
        verdicts = [each for each in (self.of_simulator, self.of_tests) if each]
        if any(each.crash for each in verdicts):
            return BROKEN
        return KILLED if verdicts and all(each.is_killed for each in verdicts) else SURVIVED

    @property
    def row(self) -> str:
        cells = " | ".join(map(_cell, (self.of_simulator, self.of_tests)))
        return f"| {self.mutant.mistake} | {self.mutant.name} | {cells} | {self.seconds:.0f} |"


def _cell(verdict: Verdict | None) -> str:
    if verdict is None:
        return "-"
    parts = (
        verdict.crash and BROKEN,
        verdict.test and f"`{verdict.test}`",
        verdict.seed is not None and f"seed {verdict.seed}",
        (verdict.crash or verdict.violation)[:SHOWN_CHARACTERS],
    )
    return ": ".join(filter(None, parts)).replace("|", "/") or SURVIVED


def judge(tree: Tree, mutant: Mutant, seeds: int | None, seconds: float) -> Result:
    """Run the mutant's simulator and its tests."""
    began = time.monotonic()
    tried = range(seeds or SIMULATORS[mutant.simulator].seeds)
    with tree.mutated(mutant):
        of_simulator = tree.simulate(mutant.simulator, tried, seconds) if mutant.simulated else None
        of_tests = tree.test(mutant.tests) if mutant.tests else None
    return Result(mutant, of_simulator, of_tests, time.monotonic() - began)


def false_kills(tree: Tree, results: Sequence[Result], seconds: float) -> Iterator[str]:
    """Repeat the killing seeds and tests without any mutant, and describe those that fail."""
    tests: set[str] = set()
    seeds: dict[str, set[int]] = {}
    for result in results:
        if result.of_tests and result.of_tests.is_killed:
            tests.add(result.of_tests.test)
        if result.of_simulator and result.of_simulator.is_killed:
            seeds.setdefault(result.mutant.simulator, set()).add(result.of_simulator.seed)
    verdicts = {name: tree.simulate(name, sorted(seeds[name]), seconds) for name in seeds}
    if tests:
        verdicts["pytest"] = tree.test(sorted(tests))
    for name, verdict in verdicts.items():
        if verdict != Verdict():
            yield f"{name} fails although nothing is planted: {_cell(verdict)}"


def summary(results: Sequence[Result]) -> str:
    counts = Counter(result.outcome for result in results)
    simulated = sum(each.outcome == KILLED and each.mutant.simulated for each in results)
    return (
        f"{len(results)} mutants: {counts[KILLED]} killed ({simulated} in a simulator), "
        f"{counts[SURVIVED]} survived, {counts[BROKEN]} broken"
    )


def shard(text: str) -> slice:
    """Parse I/N. A shard takes every Nth mutant, since neighbours cost about the same."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise argparse.ArgumentTypeError(f"{text} is no shard. I/N needs an I from 1 to N.")
    return slice(number - 1, None, count)


def parse(arguments: list[str] | None) -> tuple[list[Mutant], argparse.Namespace]:
    """Return the chosen mutants, and the options."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.run", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", default=[""], metavar="TEXT", help="in a mutant's name or file")
    add("--shard", type=shard, default="1/1", metavar="I/N", help="the Ith of N parts, from 1")
    add("--seeds", type=int, help="at most, for each mutant (default: depends on the simulator)")
    add("--seconds", type=float, default=30.0, help="simulated for each seed (default: 30)")
    cores = len(os.sched_getaffinity(0))
    add("--jobs", type=int, default=cores, help="at a time (default: all cores)")
    options = parser.parse_args(arguments)
    matching: set[Mutant] = set()
    for text in options.only:
        if not (found := {each for each in MUTANTS if text in each.name or text in each.file}):
            parser.error(f"no mutant has {text!r} in its name or file")
        matching |= found
    return [each for each in MUTANTS if each in matching][options.shard], options


def main(arguments: list[str] | None = None) -> int:
    chosen, options = parse(arguments)
    for mutant in chosen:
        planted(mutant)
    idle: SimpleQueue[Tree] = SimpleQueue()

    def judge_in_idle_tree(mutant: Mutant) -> Result:
        tree = idle.get()
        try:
            return judge(tree, mutant, options.seeds, options.seconds)
        finally:
            idle.put(tree)

    print(HEADER, flush=True)
    results: list[Result] = []
    with ExitStack() as trees, ThreadPoolExecutor(options.jobs) as pool:
        for _ in range(options.jobs):
            idle.put(trees.enter_context(copied_tree()))
        for result in pool.map(judge_in_idle_tree, chosen):
            print(result.row, flush=True)
            results.append(result)
        failures = [f"{it.outcome}: {it.mutant.name}" for it in results if it.outcome != KILLED]
        failures += false_kills(idle.get(), results, options.seconds)
    print("", summary(results), *failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
