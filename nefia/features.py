"""The list of features, from which the command line, the dispatcher and the daemon are assembled.

Importing it imports none of them, so that a command loads only its own module. No other module of
the base system imports the hub: without its line in `FEATURES`, its packages can be deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

lazy from nefia.admin.actions.context import Context
lazy from nefia.config import ServiceConfig
lazy from nefia.services.factory import MakeExtension


class DaemonPart(NamedTuple):
    """What a feature adds to each node of a daemon."""

    owners: Callable[[Context], Iterable[object]]
    """Makes the objects whose methods perform its actions."""
    extension: MakeExtension
    """Makes its services, and runs the tasks around them."""


class Loader(NamedTuple):
    """How a daemon gets a feature's part. Both functions block."""

    is_needed: Callable[[Sequence[ServiceConfig]], bool]
    """Tells whether a node with these services needs the part before any request does."""
    load: Callable[[], DaemonPart]


class Feature(NamedTuple):
    package: str
    commands: tuple[str, ...]
    """Modules of `package`, each with a top-level command of the same name."""
    in_daemon: Loader | None = None
    """None if the node itself implements the feature."""
    in_commands: str = ""
    """Its `cli.feature_parts.CommandPart`, as `module:class`, if it adds to others' commands."""


def _needs_hub(services: Sequence[ServiceConfig]) -> bool:
    from nefia.hub.need import is_needed

    return is_needed(services)


def _load_hub() -> DaemonPart:
    from nefia.base.footprint import import_in_stages

    import_in_stages(("nefia.hub.service", "nefia.hub.feature"))
    from nefia.hub.feature import HubServices, owners

    return DaemonPart(owners, HubServices)


_HUB = Feature(
    "nefia.cli.hub",
    ("tunnel", "portal", "person"),
    in_daemon=Loader(_needs_hub, _load_hub),
    in_commands="nefia.cli.hub.feature:HubInCommands",
)
FEATURES = {
    "setup": Feature("nefia.cli", ("setup",)),
    "cluster": Feature("nefia.cli", ("cluster", "cert", "config", "service", "data", "watch")),
    "backups": Feature("nefia.cli", ("backup", "restore", "snapshot")),
    "queue": Feature("nefia.cli", ("queue", "session", "event")),
    "kv": Feature("nefia.cli", ("kv",)),
    "alerts": Feature("nefia.cli", ("alerts",)),
    "tools": Feature("nefia.cli", ("bench", "drill", "mcp")),
    "hub": _HUB,
}
IN_DAEMON = tuple(each.in_daemon for each in FEATURES.values() if each.in_daemon)


def command_places() -> dict[str, str]:
    return {
        name: f"{each.package}.{name}:{name}"
        for each in FEATURES.values()
        for name in each.commands
    }
