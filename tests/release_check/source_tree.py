"""Identifies the files on which a stage's result depends, by a hash."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from tests.release_check.stage import Stage
from tests.release_check.usage import Usage

ID_CHARACTERS = 10


class SourceTree:
    """The files of a checkout as they are at one moment, with uncommitted changes."""

    def __init__(self, checkout: Path) -> None:
        self._contents = _contents(checkout)
        self._modified_ns = {name: (checkout / name).lstat().st_mtime_ns for name in self._contents}
        self.usage = Usage(checkout, self._contents)
        self.product = _hash(self._listing(self.usage.common))
        """A hash of the files that count for every stage."""

    def id_for(self, stage: Stage) -> str:
        """Return a hash of the product, the stage's definition, and the files that it uses."""
        definition = stage.templates, [need.name for need in stage.needs], stage.alone
        return _hash((self.product, definition, self._listing(self.usage.of(stage))))

    def modification_times(self, stage: Stage) -> dict[str, int]:
        """These also reveal an edit that was undone, as by `git stash` and `git stash pop`."""
        return {name: self._modified_ns[name] for name in self.usage.common | self.usage.of(stage)}

    def _listing(self, names: Iterable[str]) -> list[tuple[str, str]]:
        return [(name, self._contents[name]) for name in sorted(names)]


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:ID_CHARACTERS]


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
