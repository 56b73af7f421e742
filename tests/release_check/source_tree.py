"""Finds the files on which a stage's result depends: all but the Markdown that it never reads."""

from __future__ import annotations

import ast
import hashlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePath

from tests.release_check.stage import FORMS, Stage

READ_EVERY_PAGE = ("pytest", "tests.release_check.other_python", "tools.website")
ID_CHARACTERS = 10


class SourceTree:
    """The files of a checkout as they are at one moment, with uncommitted changes."""

    def __init__(self, checkout: Path) -> None:
        self._checkout = checkout
        self._contents = _contents(checkout)
        self._modified_ns = {name: (checkout / name).lstat().st_mtime_ns for name in self._contents}
        self._parsed = cache(self._parse)

    def id_for(self, stage: Stage) -> str:
        """Return a hash of the files on which this stage depends."""
        listing = [(name, self._contents[name]) for name in self._files_of(stage)]
        return hashlib.sha256(repr(listing).encode()).hexdigest()[:ID_CHARACTERS]

    def modification_times(self, stage: Stage) -> dict[str, int]:
        """These also reveal an edit that was undone, as by `git stash` and `git stash pop`."""
        return {name: self._modified_ns[name] for name in self._files_of(stage)}

    def _files_of(self, stage: Stage) -> list[str]:
        patterns = self.pages_read_by(stage)
        return [
            name
            for name in sorted(self._contents)
            if not name.endswith(".md") or any(PurePath(name).match(each) for each in patterns)
        ]

    def pages_read_by(self, stage: Stage) -> set[str]:
        """Return the paths and patterns of Markdown files that the stage's programs name.

        The search follows the imports, but not into nefia, whose messages only point to pages.
        """
        waiting = {command[0] for form in FORMS for command in stage.commands(form)}
        if not waiting.isdisjoint(READ_EVERY_PAGE):
            return {"*.md"}
        seen: set[str] = set()
        patterns: set[str] = set()
        while waiting:
            module = waiting.pop()
            seen.add(module)
            imported, named = self._parsed(module)
            patterns |= named
            waiting |= (imported | self._plugins_of(module)) - seen
        return patterns

    def _plugins_of(self, module: str) -> set[str]:
        """Return the modules that this module imports by listing their directory."""
        if module != "tests.trials.machines":
            return set()
        files = [name for name in self._contents if name.startswith("tests/trials/scenarios/")]
        return {name.removesuffix(".py").replace("/", ".") for name in files}

    def _parse(self, module: str) -> tuple[set[str], set[str]]:
        """Return the modules that a module imports, and the Markdown files that it names."""
        imported: set[str] = set()
        named: set[str] = set()
        for node in self._nodes(module):
            match node:
                case ast.Import(names=names):
                    imported |= {alias.name for alias in names}
                case ast.ImportFrom(module=str(package), names=names):
                    imported |= {package, *(f"{package}.{alias.name}" for alias in names)}
                case ast.Constant(value=str(text)) if re.fullmatch(r"\S+\.md", text):
                    named.add(text)
        return {name for name in imported if name.partition(".")[0] != "nefia"}, named

    def _nodes(self, module: str) -> Iterator[ast.AST]:
        path = module.replace(".", "/")
        for name in (f"{path}.py", f"{path}/__init__.py", f"{path}/__main__.py"):
            if name in self._contents:
                yield from ast.walk(ast.parse((self._checkout / name).read_bytes()))


def _contents(checkout: Path) -> dict[str, str]:
    """Return git's mode and id of each file that it does not ignore."""
    with tempfile.TemporaryDirectory() as directory:
        environment = os.environ | {"GIT_INDEX_FILE": f"{directory}/index"}
        script = "git read-tree HEAD && git add --all && git ls-files --stage -z"
        try:
            listing = subprocess.check_output(["sh", "-c", script], cwd=checkout, env=environment)
        except subprocess.CalledProcessError:
            sys.exit(f"git cannot identify the files in {checkout}. Run the check in a git clone.")
    entries = [line.partition("\t") for line in os.fsdecode(listing).split("\0") if line]
    return {name: content for content, _, name in entries}
