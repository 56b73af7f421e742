"""A copy of the source tree, in which mutants are planted one after another and checks are run."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import cache_from_source
from pathlib import Path

from attrs import frozen

from tests import ROOT
from tests.mutants.failures import crash_in_text
from tests.mutants.mistakes import Edit, Mutant

COPIED = ("nefia", "tests", "fixtures", "docs", "contributing", "packaging")
"""Some tests run the examples of the manual, or read the shipped units."""
TIMEOUT_SECONDS = 1800.0
"""The last resort for one program. Each test and each seed has a limit of its own."""


@frozen
class Verdict:
    """The first failure of some tests or seeds. All fields are empty if there was none."""

    test: str = ""
    seed: int | None = None
    violation: str = ""
    crash: str = ""
    """An error that is no failed check, and so shows nothing about the checks."""

    @property
    def is_killed(self) -> bool:
        return bool(self.test or self.violation) and not self.crash


class NotApplicable(Exception):
    """The text that the mutant replaces does not occur exactly once."""


def planted(mutant: Mutant | Edit, root: Path = ROOT) -> str:
    """Return the mutated text of the mutant's file. Raises NotApplicable."""
    text = (root / mutant.file).read_text()
    found = text.count(mutant.old)
    if found != 1:
        raise NotApplicable(f"{mutant.name}: its text is {found} times in {mutant.file}, not once")
    return text.replace(mutant.old, mutant.new)


@contextmanager
def copied_tree() -> Iterator[Tree]:
    with tempfile.TemporaryDirectory(prefix="nefia-mutant-") as directory:
        root = Path(directory).resolve()
        for name in COPIED:
            # The bytecode that pytest has rewritten would name the checkout's files.
            shutil.copytree(ROOT / name, root / name, ignore=shutil.ignore_patterns("*-pytest-*"))
        shutil.copy(ROOT / "pyproject.toml", root)
        yield Tree(root)


@frozen
class Tree:
    """It keeps its bytecode, because compiling costs more than most mutants' tests."""

    root: Path
    timeout_seconds: float = TIMEOUT_SECONDS

    @contextmanager
    def mutated(self, mutant: Mutant | Edit) -> Iterator[None]:
        path = self.root / mutant.file
        original = path.read_text()
        _replace_source(path, planted(mutant, self.root))
        try:
            yield
        finally:
            _replace_source(path, original)

    def simulate(self, simulator: str, seeds: Sequence[int], seconds: float) -> Verdict:
        """Return the verdict of the first of `seeds` that fails."""
        end = self._run("tests.mutants.seeds", simulator, str(seconds), *map(str, seeds))
        lines = end.stdout.splitlines()
        passed = lines.count("")
        if passed == len(seeds):
            return Verdict()
        if end.returncode != 0:
            return Verdict(seed=seeds[passed], crash=_last_line(end))
        return Verdict(seed=seeds[passed], violation=lines[-1], crash=crash_in_text(lines[-1]))

    def test(self, tests: Sequence[str]) -> Verdict:
        """Return the verdict of the first of `tests` that fails."""
        failure = self.root / "first-failure.json"
        failure.unlink(missing_ok=True)
        options = ["-q", "-x", "--tb=no", "-p", "no:cacheprovider", "-p", "tests.mutants.failures"]
        end = self._run("pytest", *options, f"--first-failure={failure}", *tests)
        if failure.exists():
            test, crash = json.loads(failure.read_text())
            return Verdict(test, crash=crash)
        if end.returncode != 0 or " passed" not in end.stdout:  # All may have been skipped.
            return Verdict(crash=_last_line(end))
        return Verdict()

    def type_error(self) -> str:
        """Return mypy's first complaint, or ""."""
        end = self._run("mypy", "nefia")
        return (end.stdout + end.stderr).partition("\n")[0] if end.returncode else ""

    def _run(self, module: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", module, *arguments]
        environment = os.environ | {
            # A process that a test starts in another directory must not import the checkout.
            "PYTHONPATH": f"{self.root}{os.pathsep}{ROOT}",
            "PYTHONDONTWRITEBYTECODE": "",
            "CI": "true",  # Hypothesis then tries the examples of the landing check.
        }
        limit = self.timeout_seconds
        try:
            return subprocess.run(
                command,
                cwd=self.root,
                env=environment,
                capture_output=True,
                text=True,
                timeout=limit,
            )
        except subprocess.TimeoutExpired as cut:
            printed = (cut.stdout or b"").decode(errors="replace")
            return subprocess.CompletedProcess(command, 1, printed, f"\nno end within {limit:g} s")


def _replace_source(path: Path, text: str) -> None:
    path.write_text(text)
    # Python would trust the old bytecode if the size is equal and the second has not changed.
    Path(cache_from_source(str(path))).unlink(missing_ok=True)


def _last_line(end: subprocess.CompletedProcess[str]) -> str:
    """Return why a program has failed, which is the last thing that it says."""
    if end.returncode < 0:
        return f"ended by a signal: {signal.strsignal(-end.returncode)}"
    said = (end.stdout + end.stderr).strip()
    return said.rpartition("\n")[2] or f"exit status {end.returncode}"
