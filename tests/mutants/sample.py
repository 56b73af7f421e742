"""Measure the power of the tests with a random sample of mutants, which nobody chose.

The first run records which tests reach which statements. Each mutant then meets only the tests that
reach it, until one fails or the time is used. The same command resumes a run. Delete the directory
after large changes.
"""

import argparse
import fcntl
import json
import signal
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from difflib import unified_diff
from functools import cache
from pathlib import Path

from attrs import asdict, frozen

from tests import ROOT
from tests.mutants import reach
from tests.mutants.changed_lines import can_harm_the_machine, changed_lines
from tests.mutants.mistakes import Edit, equal_lines
from tests.mutants.reach import Reach
from tests.mutants.run import shard
from tests.mutants.tree import NotApplicable, Tree, Verdict, copied_tree, planted

SIZE = 200

TARGETS = {
    "nefia/raft/*.py": "tests/raft/",
    "nefia/storage/**/*.py": "tests/storage/",
    "nefia/node/placement/*.py": "tests/node/",
    "nefia/guard/state_machine.py": "tests/guard/",
    # The tenures.
    "nefia/services/tenure*.py": "tests/node/",
    "nefia/services/turn.py": "tests/node/",
    "nefia/node/fence_proofs.py": "tests/node/",
    "nefia/state/cluster/service_lease.py": "tests/state/",
    # The code that decides access.
    "nefia/admin/worker_gate.py": "tests/admin/",
    "nefia/net/trust.py": "tests/net/",
    "nefia/hub/access/restriction.py": "tests/hub/",
    "nefia/hub/actions/gate.py": "tests/hub/",
    "nefia/hub/actions/grants.py": "tests/hub/",
    "nefia/hub/peers/admission.py": "tests/hub/",
    "nefia/hub/peers/claims.py": "tests/hub/",
    "nefia/hub/peers/locks.py": "tests/hub/",
    "nefia/state/tunnels/access.py": "tests/hub/",
    "nefia/state/tunnels/grants.py": "tests/hub/",
    "nefia/state/tunnels/group_sources.py": "tests/hub/",
    "nefia/state/tunnels/passkeys.py": "tests/hub/",
    "nefia/state/tunnels/people.py": "tests/hub/",
    "nefia/state/tunnels/restores.py": "tests/hub/",
    "nefia/state/tunnels/rule.py": "tests/hub/",
    "nefia/state/tunnels/visitors.py": "tests/hub/",
    # The copies of open connections.
    "nefia/hub/connections/*.py": "tests/hub/",
    # The conditions.
    "nefia/api/conditions.py": "tests/node/",
    "nefia/node/conditions/*.py": "tests/node/",
    "nefia/state/cluster/conditions.py": "tests/node/",
    # The command worker. Its runner and keeper in base/ are left out: a mutant of theirs could
    # send SIGKILL to any process group of the machine.
    "nefia/client/worker.py": "tests/client/",
    "nefia/cli/worker/pool.py": "tests/cli/",
    "nefia/cli/worker/fleet/host_command.py": "tests/cli/",
    "nefia/cli/worker/result.py": "tests/cli/",
    "nefia/cli/worker/task_command.py": "tests/cli/",
    "nefia/cli/queue/work.py": "tests/cli/",
}
"""The files that are mutated without `--since`, each with the directory of its nearest tests."""
FURTHER_TESTS = ("alerts", "daemon", "portal", "releases", "services", "simulation")
READ_DECLARATIONS = (
    "tests/admin/test_declarations.py",
    "tests/manual/test_commands.py",
    "tests/node/test_node_conditions.py",
    "tests/state/test_declarations.py",
    "tests/test_surface.py",
)
"""These tests check what runs at an import, and may reach no function of its file."""
MARKERS = {"landing": "not release and not realtime", "release": "release and not realtime"}
"""The tests of each check. Those on real time are left out, since they can fail by chance."""
CHECKS = (*MARKERS, "mypy")
READS_SOURCE = "test_without_a_rule_something_is_violated"
"""This test fails whenever the text that it replaces has changed, which shows nothing."""

NEAR_WEIGHT = 10
"""A file of the nearest tests, or a simulator, gets this many times the CPU time of another."""
COLLECTION_SECONDS = 0.2
"""About what it costs to import a file of tests."""
ROUND_SHARES = (0.02, 0.2, 1.0)
"""The tests run in rounds that end at these shares of the time, so most kills import few files."""
HANG_SECONDS = 10
"""A test hangs if it takes this much CPU time more than five times its usual time."""
RECORDING_SECONDS = 6 * 3600

KILLED = "killed"
HUNG = "hung"
SURVIVED = "survived"
UNREACHED = "not reached"
OUTDATED = "outdated"


@frozen
class Result:
    number: int
    outcome: str
    test: str = ""
    """The test that has failed, if one had begun."""
    detail: str = ""
    cpu_seconds: float = 0.0


Targets = dict[str, set[int] | None]
"""The files that are mutated, each with the numbers of its lines that are, or None for all."""


@cache
def _nearest_of_targets() -> dict[str, str]:
    return {
        str(path.relative_to(ROOT)): nearest
        for pattern, nearest in TARGETS.items()
        for path in sorted(ROOT.glob(pattern))
    }


def nearest_tests(file: str) -> str:
    """Return the directory of a file's nearest tests. That of most packages has their name."""
    own = f"tests/{Path(file).parts[1]}/"
    return _nearest_of_targets().get(file, own if (ROOT / own).is_dir() else "tests/admin/")


def targets(since: str | None = None) -> Targets:
    """Return `TARGETS`, or else the lines that have changed since a commit."""
    found = changed_lines(ROOT, since) if since else dict.fromkeys(_nearest_of_targets())
    return {
        file: lines
        for file, lines in found.items()
        if not can_harm_the_machine(file, (ROOT / file).read_text())
    }


def drawn(path: Path, files: Targets, seed: int) -> tuple[int, list[Edit]]:
    """Return the number of all mutants and the sample, which is drawn only once."""
    if not path.exists():
        from tests.mutants.population import draw  # Only this step needs mutmut.

        population, edits = draw(ROOT, files, seed, SIZE)
        path.write_text(json.dumps([population, [asdict(each) for each in edits]], indent=1))
    population, fields = json.loads(path.read_text())
    return population, [Edit(**each) for each in fields]


def _options(tree: Tree) -> list[str]:
    return ["-p", "tests.mutants.reach", "--assert=plain", f"--basetemp={tree.root / 'tmp'}"]


def record_reach(path: Path, files: Targets, markers: str, tests: Sequence[str]) -> None:
    """Run the tests that are not recorded yet, in a copy with probes."""
    with copied_tree() as copy:
        tree = Tree(copy.root, RECORDING_SECONDS)
        for file in files:
            source = tree.root / file
            source.write_text(reach.with_probes(file, source.read_text()))
        choice = ["-m", markers, "-k", f"not {READS_SOURCE}", "--maxfail=0", *tests]
        verdict = tree.test([*_options(tree), f"--record-reach={path}", *choice])
    if not (verdict == Verdict() or "::" in verdict.test or _ran_nothing(verdict)):
        sys.exit(f"The tests cannot be recorded: {verdict.test} {verdict.crash}")


def _ran_nothing(verdict: Verdict) -> bool:
    said = ("no tests ran", " deselected in ", " skipped in ")
    return not verdict.test and any(each in verdict.crash for each in said)


def rounds(tests: Sequence[Reach], nearest: str, seconds: float) -> Iterator[list[Reach]]:
    """Choose tests for `seconds`. The files take turns, and each begins with its quickest tests."""
    used: dict[str, float] = {}
    turns = []
    for test in sorted(tests, key=lambda each: each.cpu_seconds):
        cost = test.cpu_seconds if test.file in used else test.cpu_seconds + COLLECTION_SECONDS
        used[test.file] = used.get(test.file, 0.0) + cost
        weight = NEAR_WEIGHT if test.file.startswith((nearest, "tests/simulation/")) else 1
        turns.append((used[test.file] / weight, cost, test))
    turns.sort(key=lambda turn: turn[0], reverse=True)
    spent = 0.0
    for share in ROUND_SHARES:
        by_file: dict[str, list[Reach]] = {}  # A file's tests stay together for their fixtures.
        while turns and spent < share * seconds:
            _, cost, test = turns.pop()
            spent += cost
            by_file.setdefault(test.file, []).append(test)
        if by_file:
            yield [test for of_file in by_file.values() for test in of_file]


def run_tests(tree: Tree, tests: Sequence[Reach]) -> Verdict:
    limits = tree.root / "limits.json"
    limits.write_text(
        json.dumps({each.test: HANG_SECONDS + 5 * each.cpu_seconds for each in tests})
    )
    files = sorted({each.file for each in tests})
    verdict = tree.test([*_options(tree), f"--limits={limits}", *files])
    return Verdict() if _ran_nothing(verdict) else verdict


def judge(tree: Tree, number: int, edit: Edit, known: Sequence[Reach], seconds: float) -> Result:
    try:
        mutated = planted(edit, tree.root)
    except NotApplicable:
        return Result(number, OUTDATED)
    source = (tree.root / edit.file).read_text()
    line = equal_lines(source.splitlines(), mutated.splitlines()) + 1
    statements = reach.statements_at(edit.file, source, line)
    nearest = nearest_tests(edit.file)
    files = READ_DECLARATIONS if reach.runs_at_import(source, line) else ()
    if not statements:  # The file has only declarations.
        files += (nearest,)
    tests = [
        each
        for each in known
        if each.file.startswith(files) or not statements.isdisjoint(each.statements)
    ]
    began = reach.children_cpu_seconds()
    verdict = Verdict()
    passed = 0
    with tree.mutated(edit):
        for chosen in rounds(tests, nearest, seconds):
            if (verdict := run_tests(tree, chosen)) != Verdict():
                break
            passed += len(chosen)
    spent = round(reach.children_cpu_seconds() - began, 1)
    if verdict == Verdict():
        detail = f"{passed} of the {len(tests)} tests that reach line {line} have run"
        return Result(number, SURVIVED if tests else UNREACHED, "", detail, spent)
    outcome = HUNG if verdict.crash.endswith(signal.strsignal(signal.SIGPROF)) else KILLED
    return Result(number, outcome, verdict.test, verdict.crash[:200], spent)


def judge_types(tree: Tree, number: int, edit: Edit) -> Result:
    began = reach.children_cpu_seconds()
    try:
        with tree.mutated(edit):
            error = tree.type_error()
    except NotApplicable:
        return Result(number, OUTDATED)
    spent = round(reach.children_cpu_seconds() - began, 1)
    return Result(number, KILLED if error else SURVIVED, error, cpu_seconds=spent)


def read_results(path: Path) -> dict[int, Result]:
    """Return the latest result of each mutant."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {each.number: each for each in (Result(**json.loads(line)) for line in lines)}


def _outcomes(results: Sequence[Result]) -> str:
    counts = Counter(each.outcome for each in results)
    return ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())


def report(population: int, edits: Sequence[Edit], results: Sequence[Result]) -> Iterator[str]:
    for result in results:
        if result.outcome in (SURVIVED, UNREACHED):
            edit = edits[result.number - 1]
            yield f"\n{result.number}. {edit.file}, {edit.name}: {result.detail}"
            diff = unified_diff(edit.old.splitlines(), edit.new.splitlines(), lineterm="")
            yield from list(diff)[3:]
    yield ""
    for operator in sorted({edits[each.number - 1].name for each in results}):
        own = [each for each in results if edits[each.number - 1].name == operator]
        yield f"{operator}: {_outcomes(own)}"
    crashes = sum(each.outcome == KILLED and bool(each.detail) for each in results)
    yield f"\n{len(results)} of {population} mutants: {_outcomes(results)}."
    yield f"In {crashes} of the kills, the test failed by an exception instead of an assertion."
    yield f"Their tests took {sum(each.cpu_seconds for each in results):.0f} CPU seconds."


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.sample", description=__doc__)
    add = parser.add_argument
    add("seed", type=int, help="take a new one once a sample's survivors have guided new tests")
    add("--since", metavar="COMMIT", help="mutate the lines that have changed since then")
    add("--size", type=int, default=SIZE, help=f"only the first of the {SIZE} mutants")
    add("--shard", type=shard, default="1/1", metavar="I/N", help="the Ith of N parts, from 1")
    add("--seconds", type=float, default=50.0, help="of CPU time for each mutant (default: 50)")
    add("--again", type=int, nargs="+", default=[], metavar="NUMBER", help="repeat these mutants")
    add("--tests", nargs="*", metavar="PATH", help="record only these, or none")
    add("--check", choices=CHECKS, default="landing", help="the others get only its survivors")
    add("--report", action="store_true", help="only print the results so far")
    add("--directory", type=Path, default=ROOT / ".nox/mutants", help="(default: .nox/mutants)")
    return parser.parse_args(arguments)


def results_file(options: argparse.Namespace, check: str) -> Path:
    return options.directory / f"results-{options.seed}-{check}.jsonl"


def reach_file(options: argparse.Namespace) -> Path:
    return options.directory / f"reach-{options.check}.jsonl"


def chosen_numbers(options: argparse.Namespace, count: int) -> Sequence[int]:
    if options.check == "landing":
        return range(1, count + 1)[options.shard]
    before = read_results(results_file(options, "landing")).values()
    return [each.number for each in before if each.outcome in (SURVIVED, UNREACHED)][options.shard]


def judge_all(options: argparse.Namespace, edits: Sequence[Edit], path: Path) -> Verdict:
    """Add the missing results to `path`. Return how the killing tests fare without a mutant."""
    recorded = reach.read(reach_file(options))
    known = [each for each in recorded if each.has_passed and (ROOT / each.file).exists()]
    if recorded:
        print(f"{len(known)} of {len(recorded)} recorded tests pass, and are used.", flush=True)
    done = read_results(path)
    numbers = chosen_numbers(options, len(edits))
    with copied_tree() as tree:
        if options.check == "mypy" and (error := tree.type_error()):
            return Verdict(error)
        for number in options.again or [each for each in numbers if each not in done]:
            edit = edits[number - 1]
            if options.check == "mypy":
                result = judge_types(tree, number, edit)
            else:
                result = judge(tree, number, edit, known, options.seconds)
            done[number] = result
            with path.open("a") as file:
                file.write(f"{json.dumps(asdict(result))}\n")
            cost = f"{result.cpu_seconds} s"
            print(number, edit.file, result.outcome, cost, result.test, sep="  ", flush=True)
        killers = {done[number].test for number in options.again or numbers}
        tests = [each for each in known if each.test in killers]
        return run_tests(tree, tests) if tests else Verdict()


def main(arguments: list[str] | None = None) -> int:
    options = parse(arguments)
    files = targets(options.since)
    if options.tests is None:
        further = (f"tests/{name}/" for name in FURTHER_TESTS)
        directories = tuple(sorted({*map(nearest_tests, files), *further}))
        outside = [each for each in READ_DECLARATIONS if not each.startswith(directories)]
        options.tests = [*directories, *outside]
    directory = options.directory.resolve()
    if options.since:  # Other files have probes, so nothing that was recorded can be shared.
        directory /= f"since-{options.since}"
    options.directory = directory
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # One shard prepares for all.
        population, edits = drawn(directory / f"sample-{options.seed}.json", files, options.seed)
        if options.check in MARKERS and options.tests and not options.report:
            record_reach(reach_file(options), files, MARKERS[options.check], options.tests)
    path = results_file(options, options.check)
    unchanged = Verdict() if options.report else judge_all(options, edits[: options.size], path)
    results = [result for _, result in sorted(read_results(path).items())]
    print(*report(population, edits, results), sep="\n")
    if unchanged != Verdict():
        print(f"{unchanged.test or unchanged.crash} fails without a mutant, so its kills are void.")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
