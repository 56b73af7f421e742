"""The base classes of warnings, notices and causes, and their form in JSON."""

from __future__ import annotations

from typing import Any, ClassVar, Literal, TypeAlias, TypeVar

import msgspec
from msgspec import Struct

from nefia.api.remarks.worded import Worded

Level: TypeAlias = Literal["warning", "ignored", "notice", "cause"]
R = TypeVar("R", bound="Remark")


class Remark(Worded):
    """Something that nefia tells an operator, at the level that its base class gives."""

    level: ClassVar[Level]
    remedy: ClassVar[str] = ""
    """What the operator should do about it, in plain sentences."""
    alerts: ClassVar[bool] = False
    """Whether somebody is told when it begins and when it ends."""

    def coded(self) -> Coded:
        return Coded(self.code(), self.level, str(self), self.data())


class StatusWarning(Remark):
    """A fault that an operator has to fix. It fails `status --check`."""

    level = "warning"
    alerts = True


class Notice(Remark):
    """Worth knowing about a cluster that works as intended. `status --check` ignores it."""

    level = "notice"


class Cause(Remark):
    """Why something has happened, or why a node cannot lead."""

    level = "cause"


class Coded(Struct):
    """A warning, notice or cause as it is sent. A reader need not know its code to show it."""

    code: str
    """Stable across versions. It is empty if an older version has sent only the sentence."""
    level: str
    """`warning`, `notice`, `cause`, or `ignored` for a warning in `ignore_warnings`."""
    message: str
    """The sentence, whose wording may change."""
    data: dict[str, Any] = {}
    """The fields that the reference lists for the code."""

    def read(self, kind: type[R]) -> R | None:
        """Return the data if the code is that of `kind`, and the data fit it."""
        try:
            return msgspec.convert(self.data, kind) if self.code == kind.code() else None
        except msgspec.ValidationError:
            return None
