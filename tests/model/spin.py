"""Runs one search with Spin, and reads its result."""

import re
import shutil
import subprocess
from enum import Enum
from pathlib import Path
from tempfile import TemporaryDirectory

from attrs import frozen

from tests.model.configurations import SOURCES, Configuration

PROGRAMS = ("spin", "gcc")
MAX_MEGABYTES = 4000
MAX_DEPTH = 10_000_000
MAX_SECONDS = 1200
"""A search that meets one of these limits is incomplete."""

GCC = ("gcc", "-w", "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={MAX_MEGABYTES}", "pan.c", "-o", "pan")
"""Every action uses shared state, so partial order reduction would save nothing."""


class Verdict(Enum):
    SAFE = "never two owners"
    TWO_OWNERS = "two owners"
    REACHED = "reached"
    INCOMPLETE = "the search is incomplete"


class SpinFailed(Exception):
    """Spin, the compiler or the verifier has failed, or has taken too long."""


@frozen
class Result:
    verdict: Verdict
    states: int
    details: str
    """The steps of a shortest trace if there is one, and otherwise the verifier's output."""


def verdict_of(output: str) -> Verdict:
    """Judge the verifier's output. It exits with 0 and counts no error even if it gives up."""
    if "assertion violated (owners<=1)" in output:
        return Verdict.TWO_OWNERS
    if re.search(r"assertion violated +!\(+(\d+)==\1\)", output):  # GOAL == goal, in `reach`
        return Verdict.REACHED
    is_cut_off = re.search("Search not completed|depth too small|MEMLIM|out of memory", output)
    is_clean = "Full statespace search" in output and "errors: 0\n" in output
    return Verdict.SAFE if is_clean and not is_cut_off else Verdict.INCOMPLETE


def search(
    configuration: Configuration, *, shortest: bool, removed: str = "", goal: str = ""
) -> Result:
    """Search until an assertion fails. `shortest` goes breadth first, which is much slower."""
    with TemporaryDirectory(prefix="nefia-model-") as directory:
        for path in SOURCES:
            shutil.copy(path, directory)
        main = Path(directory, "main.pml")
        main.write_text(configuration.source(removed=removed, goal=goal))
        _run(directory, "spin", "-a", main.name)
        optimization = "-Og" if removed or goal else "-O2"  # Those searches end early.
        _run(directory, *GCC, *(("-O2", "-DBFS") if shortest else (optimization,)))
        details = _run(directory, "./pan", "-n", *(() if shortest else (f"-m{MAX_DEPTH}",)))
        verdict = verdict_of(details)
        stored = re.search(r"(\S+) states, stored", details)
        if shortest and verdict in (Verdict.TWO_OWNERS, Verdict.REACHED):
            main.write_text(configuration.source(removed=removed, goal=goal, replay=True))
            trace = _run(directory, "spin", "-t", "-T", "-B", main.name)
            details = re.sub(r"(?m)^spin: .*\n", "", trace)
        return Result(verdict, int(float(stored[1])) if stored else 0, details)


def _run(directory: str, *command: str) -> str:
    try:
        done = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=MAX_SECONDS, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise SpinFailed(f"{command[0]} has not finished within {MAX_SECONDS} s") from error
    if done.returncode:
        raise SpinFailed(f"{command[0]} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout
