"""The base class of remarks and history events: a code, its data, and a sentence made from that."""

import shlex
import string
from collections.abc import Callable
from typing import Annotated, ClassVar, TypeAlias

import msgspec
from msgspec import Meta, Struct

Size: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=1e9)]
"""The bounds keep a faulty member from storing a number that cannot be formatted."""


class _Formatter(string.Formatter):
    def format_field(self, value: object, format_spec: str) -> str:
        items = value if isinstance(value, tuple | list) else [value]
        if format_spec == "sh":
            return shlex.join(map(str, items))
        return ", ".join(format(each, format_spec) for each in items)


def fill(template: str, value_of: Callable[[str], object]) -> str:
    """Replace each `{name}` by its value. The items of a list are joined by commas.

    `{unit:sh}` quotes a value for a command that the reader may paste into a shell.
    """
    names = (name for _, name, _, _ in _Formatter().parse(template) if name)
    return _Formatter().vformat(template, (), {name: value_of(name) for name in names})


class Worded(Struct, tag_field="code", tag=""):
    """A subclass gives its code as `tag="..."`, its data as fields, and its sentence as `says`,
    or as `__str__` if a template does not do.

    Its JSON is an object with `code` and the fields, so one of them can be a field of another.
    """

    says: ClassVar[str]
    """A template for `fill`, with the names of fields or properties in braces."""

    @classmethod
    def code(cls) -> str:
        return str(cls.__struct_config__.tag)

    def data(self) -> dict[str, object]:
        data: dict[str, object] = msgspec.to_builtins(self)
        del data["code"]
        return data

    def __str__(self) -> str:
        return self.filled(self.says)

    def filled(self, template: str) -> str:
        return fill(template, lambda name: getattr(self, name))
