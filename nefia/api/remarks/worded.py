"""The base class of remarks and history events: a code, its data, and a sentence made from that."""

import shlex
import string
from typing import Annotated, ClassVar, TypeAlias

import msgspec
from msgspec import Meta, Struct

Size: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=1e9)]
"""The bounds keep a faulty member from storing a number that cannot be formatted."""


class _Formatter(string.Formatter):
    """`{unit:sh}` quotes a value for a command that the reader may paste into a shell."""

    def format_field(self, value: object, format_spec: str) -> str:
        return shlex.quote(str(value)) if format_spec == "sh" else format(value, format_spec)


class Worded(Struct, tag_field="code", tag=""):
    """A subclass gives its code as `tag="..."`, its data as fields, and its sentence as `says`,
    or as `__str__` if a template does not do.

    Its JSON is an object with `code` and the fields, so one of them can be a field of another.
    """

    says: ClassVar[str]
    """A template with the fields in braces. The items of a list are joined by commas."""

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
        fields = msgspec.structs.asdict(self)
        for name, value in fields.items():
            if type(value) in (tuple, list):
                fields[name] = ", ".join(map(str, value))
        return _Formatter().vformat(template, (), fields)
