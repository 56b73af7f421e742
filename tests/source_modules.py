"""The package's modules, as syntax trees."""

import ast
import functools
from pathlib import Path

from tests import ROOT

HUB = ("nefia.hub", "nefia.portal", "nefia.cli.hub")
"""The packages that the base system does without."""
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in sorted((ROOT / "nefia").rglob("*.py"))
}


def within(module: str, package: str) -> bool:
    return module == package or (package != "nefia" and module.startswith(package + "."))


@functools.cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))
