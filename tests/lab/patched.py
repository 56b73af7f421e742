"""Patched copies of the package, from which daemons can run."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from attrs import frozen

from tests import ROOT


@frozen
class Patch:
    """Replaces `old`, which must occur exactly once in `file`, by `new`."""

    file: str
    old: str
    new: str


def planted(patch: Patch, root: Path = ROOT) -> str:
    """Return the text of the patched file."""
    text = (root / patch.file).read_text()
    assert text.count(patch.old) == 1, f"{patch.file} has changed: {patch.old}"
    return text.replace(patch.old, patch.new)


@contextmanager
def patched_tree(*patches: Patch) -> Iterator[Path]:
    """Yield a directory in which `python -m nefia` runs the patched package."""
    with tempfile.TemporaryDirectory(prefix="nefia-patched-") as name:
        tree = Path(name)
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / "nefia", tree / "nefia", ignore=ignored)
        for patch in patches:
            (tree / patch.file).write_text(planted(patch, tree))
        yield tree
