"""The warnings in a node's status, to which several layers add.

`warnings` lists them. `warning` has them in one line, which is all that a node of 0.1.0 sends.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def add_warnings(status: dict[str, Any], *warnings: str | None) -> None:
    """Add those that are neither empty nor there already."""
    if found := [*dict.fromkeys(filter(None, (*warnings_of(status), *warnings)))]:
        status["warning"], status["warnings"] = "; ".join(found), found


def warnings_of(status: Mapping[str, Any]) -> list[str]:
    return [*filter(None, status.get("warnings") or [status.get("warning")])]
