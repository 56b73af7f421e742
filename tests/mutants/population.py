"""Lists every mutant that mutmut's operators make of some files, and draws a sample of them.

mutmut's own runner is not used, because it leaves out decorated functions and constants, and tries
all mutants. One operator is added, which deletes a call whose result is unused, such as a sync.
"""

import re
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from random import Random

import libcst as cst
from attrs import frozen
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

from tests.mutants.mistakes import Edit, equal_lines

_TYPING = re.compile(r"TypeAlias|TypeVar|TYPE_CHECKING|__all__")


def _delete_call(statement: cst.Expr) -> Iterator[cst.Pass]:
    if isinstance(statement.value, cst.Call | cst.Await):
        yield cst.Pass()


OPERATORS = (*mutation_operators, (cst.Expr, "call.deletion", _delete_call))


def is_skipped(node: cst.CSTNode) -> bool:
    """Return True for code that decides nothing: types, assertions, logging and wording."""
    match node:
        case cst.Annotation() | cst.Assert() | cst.Import() | cst.ImportFrom():
            return True
        case (
            cst.If(test=cst.Name(name))
            | cst.AnnAssign(annotation=cst.Annotation(cst.Name(name)))
            | cst.Assign(value=cst.Call(cst.Name(name)))
            | cst.Assign(targets=[cst.AssignTarget(cst.Name(name))])
        ) if _TYPING.fullmatch(name):
            return True
        case cst.Assign(targets=[cst.AssignTarget(cst.Name("_log"))]):
            return True
        case cst.Expr(cst.Call(cst.Attribute(cst.Name("_log")))):
            return True
        case cst.SimpleString(value=text):
            return " " in text and not text.startswith(("b", "r"))
    return False


@frozen
class Change:
    """One node of a file's syntax tree, and what an operator puts in its place."""

    file: str
    operator: str
    module: cst.Module
    old: cst.CSTNode
    new: cst.CSTNode

    def edit(self) -> Edit:
        """Return the changed lines, with as many neighbours as make them occur only once."""
        source = self.module.code
        before = source.splitlines(keepends=True)
        after = self.module.deep_replace(self.old, self.new).code.splitlines(keepends=True)
        head = equal_lines(before, after)
        tail = equal_lines(before[head:][::-1], after[head:][::-1])
        while source.count(old := "".join(before[head : len(before) - tail])) != 1:
            head = max(head - 1, 0)
            tail = max(tail - 1, 0)
        return Edit(self.operator, self.file, old, "".join(after[head : len(after) - tail]))


class _Finder(cst.CSTVisitor):
    def __init__(self, file: str, module: cst.Module) -> None:
        self.changes: list[Change] = []
        self._file = file
        self._module = module

    def on_visit(self, node: cst.CSTNode) -> bool:
        if isinstance(node, cst.BaseParenthesizableWhitespace) or is_skipped(node):
            return False
        for kind, name, operator in OPERATORS:
            if isinstance(node, kind):
                for new in operator(node):
                    self.changes.append(Change(self._file, name, self._module, node, new))
        return True


def changes_of(file: str, source: str, lines: Container[int] | None = None) -> list[Change]:
    """Return the file's mutants, or only those of a node that begins in one of the `lines`."""
    module = cst.parse_module(source)
    finder = _Finder(file, module)
    module.visit(finder)
    if lines is None:
        return finder.changes
    places = MetadataWrapper(module, unsafe_skip_copy=True).resolve(PositionProvider)
    return [each for each in finder.changes if places[each.old].start.line in lines]


def draw(
    root: Path, files: Mapping[str, Container[int] | None], seed: int, size: int
) -> tuple[int, list[Edit]]:
    """Return the number of all mutants, and a sample. A smaller one is the start of a larger."""
    changes = []
    for file, lines in files.items():
        changes += changes_of(file, (root / file).read_text(), lines)
    Random(seed).shuffle(changes)
    return len(changes), [each.edit() for each in changes[:size]]
