"""Finds what a Python file refers to, by its imports and by the names in its strings."""

from __future__ import annotations

import ast
import re
from functools import cache
from importlib.util import resolve_name

from attrs import frozen

TEST_CODE = ("tests", "benchmarks")
"""The directories whose Python files are no part of the product."""

_PLACE = re.compile(r"\b(?:tests|benchmarks|tools)[./][\w./]*")
_FILE = re.compile(r"[\w./*-]*[\w*]\.(?:py|md)\b")
_IMPORT = re.compile(r"\bfrom (tests|benchmarks) import ([\w, ]+)")


@frozen
class References:
    modules: frozenset[str] = frozenset()
    """What it imports. A name may also be that of a class or a function."""
    places: frozenset[str] = frozenset()
    """Modules and paths from the checkout's root, or their beginnings: `tests/guard/test_`."""
    files: frozenset[str] = frozenset()
    """Paths and patterns of Python files and pages, from any directory: `programs.py`."""
    is_program: bool = False


def in_text(text: str) -> References:
    """Return what a string names. It may be a path, a command line or a whole program."""
    places = set(_PLACE.findall(text))
    if text in TEST_CODE:
        places.add(text)
    for package, names in _IMPORT.findall(text):
        places |= {f"{package}.{name}" for name in names.replace(",", " ").split()}
    return References(places=frozenset(places), files=frozenset(_FILE.findall(text)))


@cache
def in_source(source: bytes, package: str) -> References:
    """Return the references of a file in this package, or raise SyntaxError."""
    modules: set[str] = set()
    strings: set[str] = set()
    listed: set[str] = set()
    waiting: list[ast.AST] = [ast.parse(source)]
    while waiting:
        match node := waiting.pop():
            case ast.Constant(value=str(text)):
                strings.add(text)
            case ast.Expr(value=ast.Constant()) | ast.keyword(arg="prog"):
                pass  # A docstring or a usage line only tells of files.
            case ast.Import(names=names):
                modules |= {alias.name for alias in names}
            case ast.ImportFrom(module=module, names=names, level=level):
                origin = resolve_name("." * level + (module or ""), package)
                modules |= {f"{origin}.{alias.name}" for alias in names}
            case ast.Attribute(value=ast.Name(id=name), attr="__path__"):
                listed.add(name)
            case _:
                waiting += ast.iter_child_nodes(node)
    named = [in_text(text) for text in strings]
    # Whoever looks into a package's directory may import any of its modules.
    packages = frozenset(each for each in modules if each.rpartition(".")[2] in listed)
    return References(
        modules=frozenset(modules),
        places=packages.union(*(each.places for each in named)),
        files=frozenset().union(*(each.files for each in named)),
        is_program="__main__" in strings,
    )
