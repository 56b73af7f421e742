"""The warnings and notices in a node's status, to which several layers add.

A warning is a fault that an operator has to fix, and fails `status --check`. `warnings` lists them.
`warning` has them in one line, which is all that a node of 0.1.0 sends.

A notice is worth knowing about a cluster that works as intended, and `--check` ignores it.
`notices` lists them. A node of 0.2.0 sends only those of its services, in one line as `note`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def add_warnings(status: dict[str, Any], *warnings: object) -> None:
    """Add those that are neither empty nor there already."""
    if found := [*dict.fromkeys(map(str, filter(None, (*warnings_of(status), *warnings))))]:
        status["warning"], status["warnings"] = "; ".join(found), found


def warnings_of(status: Mapping[str, Any]) -> list[str]:
    return [*filter(None, status.get("warnings") or [status.get("warning")])]


def add_notices(status: dict[str, Any], *notices: object) -> None:
    """Add those that are neither empty nor there already."""
    if found := [*dict.fromkeys(map(str, filter(None, (*status.get("notices", ()), *notices))))]:
        status["notices"] = found


def notices_of(status: Mapping[str, Any]) -> list[str]:
    return [*filter(None, status.get("notices") or [status.get("note")])]
