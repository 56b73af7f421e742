"""Reads the docstrings of declared fields, which Python does not keep, from the source."""

import ast
import sys
from functools import cache
from inspect import getsource
from itertools import pairwise

from msgspec.inspect import Field, Metadata


def field_doc(kind: type, field: Field) -> str:
    """Return the docstring below a field in one line, or else the description of its type."""
    for each in kind.__mro__:
        if each.__module__.startswith("nefia.") and (doc := _docs(each).get(field.name)):
            return " ".join(doc.split())
    described = field.type.extra_json_schema if isinstance(field.type, Metadata) else None
    return str((described or {}).get("description", ""))


def _docs(kind: type) -> dict[str, str]:
    docs = {}
    for pair in pairwise(_bodies(kind.__module__).get(kind.__name__, ())):
        match pair:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(doc))):
                docs[name] = doc
    return docs


@cache
def _bodies(module: str) -> dict[str, list[ast.stmt]]:
    statements = ast.parse(getsource(sys.modules[module])).body
    return {each.name: each.body for each in statements if isinstance(each, ast.ClassDef)}
