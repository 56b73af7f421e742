"""The list of features, from which the command line, the dispatcher and the daemon are assembled.

Importing it imports none of them, so that a command loads only its own module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from nefia.admin.actions.context import Context
    from nefia.services.factory import MakeExtension


class DaemonPart(NamedTuple):
    """What a feature adds to each node of a daemon."""

    owners: Callable[[Context], Iterable[object]]
    """Makes the objects whose methods perform its actions."""
    extension: MakeExtension
    """Makes its services, and runs the tasks around them."""


class Feature(NamedTuple):
    package: str
    commands: tuple[str, ...]
    """Modules of `package`, each with a top-level command of the same name."""
    in_daemon: Callable[[], DaemonPart] | None = None
    """None if the node itself implements the feature."""


def _hub() -> DaemonPart:
    from nefia.hub.feature import HubServices, owners

    return DaemonPart(owners, HubServices)


FEATURES = {
    "cluster": Feature("nefia.cli", ("cluster", "cert", "config", "service", "watch")),
    "backups": Feature("nefia.cli", ("backup", "restore", "snapshot")),
    "queue": Feature("nefia.cli", ("queue", "session", "event")),
    "alerts": Feature("nefia.cli", ("alerts",)),
    "tools": Feature("nefia.cli", ("bench", "drill", "mcp")),
    "hub": Feature("nefia.hub.commands", ("setup", "tunnel", "portal", "person"), _hub),
}


def command_modules() -> dict[str, str]:
    return {name: f"{each.package}.{name}" for each in FEATURES.values() for name in each.commands}


def daemon_parts() -> list[DaemonPart]:
    return [each.in_daemon() for each in FEATURES.values() if each.in_daemon]
