"""The two actions of `nefia config push`. Both need a signature that only that command can make."""

from __future__ import annotations

from msgspec import Struct


class PushChecked(Struct):
    version: int
    """The version that a push would get."""
    changes: dict[str, list[str]]
    """For each member that runs services, the lines of a diff without secrets."""
    unreachable: list[str]
    """The members that have not checked the files."""


class Pushed(Struct):
    version: int
    installed: list[str]
    """The members on which that version is in force."""
    behind: dict[str, str]
    """The other members that run services, each with the reason."""
