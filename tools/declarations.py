"""Describes the classes of `nefia.api` in Markdown: their fields, types and docstrings."""

import re
from collections.abc import Iterator
from typing import Any

from msgspec import NODEFAULT, UNSET, Struct, inspect

from nefia.api.action import Params
from nefia.api.docstrings import field_doc
from nefia.api.parameters import json_bytes
from nefia.api.remarks import Cause
from nefia.api.values import Duration, Json

_PLAIN: dict[type, str] = {
    inspect.AnyType: "any JSON",
    inspect.RawType: "any JSON",
    inspect.NoneType: "null",
    inspect.BoolType: "boolean",
    inspect.IntType: "integer",
    inspect.DateTimeType: "time",
    inspect.FloatType: "number",
}
_CUSTOM = {Duration: "duration", Json: "any JSON"}


def doc_of(kind: type) -> str:
    """Return a class's own docstring in one line."""
    return " ".join((vars(kind).get("__doc__") or "").split())


def fields_of(kind: Any) -> tuple[inspect.Field, ...]:
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType | inspect.DataclassType), kind
    return info.fields


def default_of(field: inspect.Field) -> Any:
    """Return a field's default, or NODEFAULT."""
    return field.default if field.default_factory is NODEFAULT else field.default_factory()


def label(kind: inspect.Type, link: Any = lambda cls: "object") -> str:
    """Name a type with its limits. `link` names the class of an object."""
    match kind:
        case inspect.Metadata():
            return label(kind.type, link)
        case inspect.UnionType() if _is_any_cause(kind):
            return "[cause](codes.md#causes)" + (" or null" if kind.includes_none else "")
        case inspect.UnionType():
            return " or ".join(label(each, link) for each in kind.types)
        case inspect.CollectionType():
            most = f"at most {kind.max_length} " if kind.max_length else ""
            return f"list of {most}{label(kind.item_type, link)}"
        case inspect.TupleType():
            return f"list of {' and '.join(label(each, link) for each in kind.item_types)}"
        case inspect.DictType():
            return f"map to {label(kind.value_type, link)}"
        case inspect.StructType() | inspect.DataclassType():
            return str(link(kind.cls))
    return _scalar(kind)


def _is_any_cause(kind: inspect.UnionType) -> bool:
    return any(issubclass(getattr(each, "cls", object), Cause) for each in kind.types)


def _scalar(kind: inspect.Type) -> str:
    match kind:
        case inspect.StrType(max_length=int(most)):
            return f"string, 1 to {most} characters"
        case inspect.StrType():
            return "string, not empty" if kind.min_length else "string"
        case inspect.IntType(ge=int(lowest), le=int(highest)) if highest < 2**63 - 1:
            return f"integer from {lowest} to {highest}"
        case inspect.LiteralType():
            return " or ".join(f"`{each}`" for each in kind.values if each)
        case inspect.EnumType():
            return " or ".join(f"`{each.value}`" for each in kind.cls)
        case inspect.CustomType():
            return _CUSTOM[kind.cls]
    return _PLAIN[type(kind)]


class Objects:
    """Collects the classes that the pages refer to, so that one page can describe them all."""

    def __init__(self, page: str) -> None:
        self._page = page
        self._titles: dict[type, str] = {}

    def link(self, kind: type) -> str:
        if kind not in self._titles:
            is_taken = kind.__name__ in self._titles.values()
            subject = f" ({kind.__module__.rpartition('.')[2]})" if is_taken else ""
            self._titles[kind] = kind.__name__ + subject
        title = self._titles[kind]
        return f"[{title}]({self._page}#{re.sub('[()]', '', title).replace(' ', '-').lower()})"

    def parameters(self, kind: type) -> Iterator[str]:
        """List the fields of a request."""
        for field in fields_of(kind):
            named = label(field.type, self.link).removesuffix(" or null")
            yield _item(kind, field, named, "required" if field.required else _default(field))

    def fields(self, kind: type) -> Iterator[str]:
        """List the fields of a result."""
        omits = issubclass(kind, Struct) and kind.__struct_config__.omit_defaults
        for field in fields_of(kind):
            is_unset = not field.required and default_of(field) in (UNSET, NODEFAULT)
            is_omitted = omits and (
                field.default is not NODEFAULT or field.default_factory in (list, dict)
            )
            absent = "may be absent" if is_unset or is_omitted else ""
            yield _item(kind, field, label(field.type, self.link), absent)

    def sections(self) -> Iterator[str]:
        """Describe all classes that were linked, and those that they contain, by name."""
        described: dict[type, list[str]] = {}
        while new := [kind for kind in self._titles if kind not in described]:
            for kind in new:
                listed = self.parameters if issubclass(kind, Params) else self.fields
                described[kind] = [*listed(kind)]
        for kind in sorted(described, key=self._titles.__getitem__):
            yield from section(f"## {self._titles[kind]}", doc_of(kind), described[kind])


def section(*parts: str | list[str]) -> Iterator[str]:
    """Yield the paragraphs and lists that are not empty, each with a blank line after it."""
    for part in filter(None, parts):
        yield from [part] if isinstance(part, str) else part
        yield ""


def _item(kind: type, field: inspect.Field, *notes: str) -> str:
    doc = field_doc(kind, field)
    return f"* `{field.encode_name}` ({'; '.join(filter(None, notes))}){': ' if doc else ''}{doc}"


def _default(field: inspect.Field) -> str:
    match default_of(field):
        case None | "":
            return ""
        case Duration(text=text):
            return f'default `"{text}"`'
        case Json(text=encoded):
            return f"default `{encoded.decode()}`"
        case value:
            return f"default `{json_bytes(value).decode()}`"
