"""Divides a checkout's files into those that count for every stage, and those that a stage uses.

Only pages and the Python files of the test code can belong to some stages alone. When in doubt, a
stage uses a file: a result that is outdated needlessly costs time, but one that is kept wrongly
hides a failure.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Collection
from functools import cache
from pathlib import Path, PurePosixPath

from attrs import evolve

from tests.release_check import references
from tests.release_check.references import TEST_CODE, References
from tests.release_check.stage import FORMS, Stage

RUN_THE_SUITE = ("pytest", "tests.release_check.other_python")
"""The suite has tests that import every trial and benchmark, and that read every page."""
READ_EVERY_PAGE = ("tools.website",)
ONLY_COPY = ("tests/kernel/image.py", "tests/mutants/tree.py", "tests/lab/machines/docker.py")
"""These name the whole of tests/ only to copy it, or to leave it out of a copy."""
DEFAULT_GUEST_TESTS = "tests/kernel/session.py"
"""What it names does not count, because each stage of the guest names its own tests."""
RUNNER = "tests/release_check/"
LIST_OF_STAGES = "tests/release_check/stages.py"
"""It does not count for all stages, because each stage's id includes its own entry."""
FOUND_BY_NAME = ("test_*.py", "conftest.py", "__init__.py", "__main__.py")
"""pytest and Python load these files without an import."""


class Usage:
    def __init__(self, checkout: Path, names: Collection[str]) -> None:
        self._checkout = checkout
        self._pages = {name for name in names if name.endswith(".md")}
        # nefia is left out, since its messages only point to pages and it loads no test code.
        self._code = {n for n in names if n.endswith(".py") and not n.startswith("nefia/")}
        self._test_code = {name for name in self._code if name.partition("/")[0] in TEST_CODE}
        self._names = set(names)
        self._references = cache(self._read)
        self._used_by_file = cache(self._resolve_file)
        self._matching = cache(self._match)
        self._below = cache(self._list)
        self.common = self._names - self._pages - self._attributable()
        """The product, the locks, all data files, the runner, and test code of unknown use."""

    def of(self, stage: Stage) -> set[str]:
        """Return the test code and the pages that the stage uses, in any of its forms."""
        commands = [command for form in FORMS for command in stage.commands(form)]
        programs = {command[0] for command in commands}
        if any(map(_runs_the_suite, commands)):
            return (self._test_code | self._pages) - self.common
        used = set() if programs.isdisjoint(READ_EVERY_PAGE) else set(self._pages)
        words = " ".join(word for command in commands for word in command)
        waiting = self._resolve(evolve(references.in_text(words), modules=frozenset(programs)))
        while waiting:
            name = waiting.pop()
            used.add(name)
            if name in self._code:
                waiting |= self._used_by_file(name) - used
        return used - self.common

    def _attributable(self) -> set[str]:
        """Return the test code of which it is known how it comes to run."""
        known = {name for name in self._test_code if self._runs_by_itself(name)}
        for name in self._code:
            used = self._used_by_file(name)
            # A test that reads all files says nothing about who else uses them.
            if not used >= self._below("tests"):
                known |= used - {name}
        runner = {name for name in self._code if name.startswith(RUNNER) and not _is_test(name)}
        return (known & self._test_code) - (runner - {LIST_OF_STAGES})

    def _runs_by_itself(self, name: str) -> bool:
        path = PurePosixPath(name)
        return any(map(path.match, FOUND_BY_NAME)) or self._references(name).is_program

    def _read(self, name: str) -> References:
        package = name.rpartition("/")[0].replace("/", ".")
        try:
            found = references.in_source((self._checkout / name).read_bytes(), package)
        except (OSError, SyntaxError):  # Somebody is editing it.
            return References(files=frozenset({"*.py", "*.md"}))
        if name == DEFAULT_GUEST_TESTS:
            return References(modules=found.modules)
        return evolve(found, places=found.places - {*TEST_CODE}) if name in ONLY_COPY else found

    def _resolve_file(self, name: str) -> set[str]:
        return self._resolve(self._references(name)) | self._above(name, "__init__.py")

    def _resolve(self, found: References) -> set[str]:
        imported = {name for module in found.modules for name in self._imported(module)}
        named = {name for place in found.places for name in self._at(place)}
        named |= {name for pattern in found.files for name in self._matching(pattern)}
        # A test that is named is run by pytest. A trial that imports one only borrows from it.
        tests = filter(_is_test, named)
        fixtures = {name for test in tests for name in self._above(test, "conftest.py")}
        return imported | named | fixtures

    def _imported(self, module: str) -> set[str]:
        """Return the files that importing `a.b.c` runs, where `c` need not be a module."""
        parts = module.split(".")
        paths = ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]
        return {path + end for path in paths for end in (".py", "/__init__.py")} & self._code

    def _at(self, place: str) -> set[str]:
        """Return the file that a module or a path begins with, or else its whole directory."""
        parts = re.split(r"[./]", place)
        while parts:
            path = "/".join(parts)
            if f"{path}.py" in self._code:
                return {f"{path}.py"}
            if parts[0] in TEST_CODE and (files := self._below(path)):
                return files
            parts.pop()
        return set()

    def _list(self, directory: str) -> set[str]:
        return {name for name in self._code if name.startswith(f"{directory}/")}

    def _match(self, pattern: str) -> set[str]:
        """Return the file of this path, or else those of this name in any directory."""
        if re.search(r"\bnefia/.*\.py$", pattern):
            return set()
        candidates = self._code | self._pages
        if "/" in pattern and pattern in self._names:
            return {pattern} & candidates
        last = pattern.rpartition("/")[2]
        return {*fnmatch.filter(candidates, last), *fnmatch.filter(candidates, f"*/{last}")}

    def _above(self, name: str, file: str) -> set[str]:
        """Return the files of this name in the directories that lead to `name`."""
        directories = name.split("/")[:-1]
        lengths = range(len(directories) + 1)
        return {"/".join([*directories[:length], file]) for length in lengths} & self._code


def _runs_the_suite(command: list[str]) -> bool:
    names_trials = any(word.startswith("tests/trials/") for word in command)
    return command[0] in RUN_THE_SUITE and not names_trials


def _is_test(name: str) -> bool:
    return name.rpartition("/")[2].startswith("test_")
