"""The results of one version's checks. Each is one line: commit, stage, outcome and minutes."""

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

PASSED = "passed"
FAILED = "failed"
NOT_RUN = "not-run"
STARTED = "started"
"""If no other result follows it, the stage still runs, or the check was killed."""


class Result(NamedTuple):
    commit: str
    stage: str
    outcome: str
    minutes: str


def commit_of(checkout: Path) -> str:
    """Return the abbreviated commit, with a `+` if files have been edited since."""
    describe = ("git", "describe", "--always", "--abbrev=8", "--exclude=*", "--dirty=+")
    done = subprocess.run(describe, cwd=checkout, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"The check must run in a git clone: {done.stderr.strip()}")
    return done.stdout.strip()


def append(path: Path, result: Result) -> None:
    with path.open("a") as file:
        print(*result, file=file)


def read(path: Path) -> list[Result]:
    """Return the results, oldest first."""
    lines = path.read_text().splitlines() if path.exists() else []
    results = []
    for number, line in enumerate(lines, start=1):
        words = line.split()
        if len(words) != len(Result._fields):
            sys.exit(f"Line {number} of {path} is no result. Delete that line.")
        results.append(Result(*words))
    return results


def table(results: Iterable[Result]) -> str:
    rows = [Result._fields, *results]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows)
