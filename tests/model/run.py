"""Checks the model of contributing/model.md with Spin. Exits with 77 without spin or gcc."""

import argparse
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from textwrap import indent

from attrs import frozen

from tests.model.configurations import CONFIGURATIONS, Configuration
from tests.model.spin import PROGRAMS, SpinFailed, Verdict, search

SKIPPED = 77


@frozen
class Check:
    """One search, and what it has to find."""

    name: str
    configuration: Configuration
    expected: Verdict
    removed: str = ""
    goal: str = ""

    def is_named(self, name: str) -> bool:
        return name in (self.name, self.name.partition(":")[0])


def all_checks() -> Iterator[Check]:
    for name, configuration in CONFIGURATIONS.items():
        yield Check(f"{name}:safety", configuration, Verdict.SAFE)
        for goal in configuration.goals:
            yield Check(f"{name}:{goal}", configuration, Verdict.REACHED, goal=goal)
        for rule in configuration.rules:
            yield Check(f"{name}:without:{rule}", configuration, Verdict.TWO_OWNERS, removed=rule)


def passes(check: Check, *, trace: bool) -> bool:
    """Run the check, and print its result."""
    before = _cpu_seconds()
    result = search(check.configuration, shortest=trace, removed=check.removed, goal=check.goal)
    has_passed = result.verdict is check.expected
    print(
        f"{'ok' if has_passed else 'FAILED':6} {check.name}: {result.verdict.value} "
        f"({result.states:,} states, {_cpu_seconds() - before:.0f} s of CPU)",
        flush=True,
    )
    if not (has_passed or trace) and result.verdict is Verdict.TWO_OWNERS:
        print(f"    For the steps, run this again with --trace {check.name}", flush=True)
    elif trace or not has_passed:
        print(indent(result.details, "    "), flush=True)
    return has_passed


def _cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.model.run", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a configuration, or one check")
    parser.add_argument("--list", action="store_true", help="only print the checks' names")
    parser.add_argument("--trace", action="store_true", help="find and print the shortest traces")
    options = parser.parse_args(arguments)
    names = options.names or list(CONFIGURATIONS)
    checks = [check for check in all_checks() if any(map(check.is_named, names))]
    for name in names:
        if not any(check.is_named(name) for check in checks):
            parser.error(f"{name} is no configuration or check; --list shows them")
    if options.list:
        print(*(check.name for check in checks), sep="\n")
        return 0
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        print(f"Nothing was checked. Install {' and '.join(missing)}.", file=sys.stderr)
        return SKIPPED
    try:
        passed = sum(passes(check, trace=options.trace) for check in checks)
    except SpinFailed as error:
        print(error, file=sys.stderr)
        return 1
    print(f"{passed} of {len(checks)} checks passed.")
    return int(passed < len(checks))


if __name__ == "__main__":
    sys.exit(main())
