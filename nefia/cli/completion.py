"""Shell completion of the names of nodes, services, queues, tasks and tunnel peers.

The names come from the daemon. The timeout is short and errors are ignored, since nobody wants an
error message for pressing Tab.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import click
from click.shell_completion import CompletionItem

from nefia.base.errors import NefiaError
from nefia.base.text import without_controls
from nefia.cli.framework import Setup

TIMEOUT_SECONDS = 0.5

Completion: TypeAlias = Callable[[click.Context, click.Parameter, str], list[CompletionItem]]
Names: TypeAlias = Iterable[tuple[str, str]]
"""Names, each with a short description."""


def _from_daemon(
    action: str, names: Callable[[dict[str, Any]], Names], **params: str
) -> Completion:
    def complete(
        context: click.Context, parameter: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        setup = context.find_object(Setup) or Setup()
        try:
            found = names(setup.ask(action, timeout=TIMEOUT_SECONDS, **params))
            return [
                CompletionItem(name, help=without_controls(about))
                for name, about in found
                if name.startswith(incomplete) and name.isprintable()
            ]
        except NefiaError:
            return []

    return complete


def _members(result: dict[str, Any]) -> Names:
    return ((each["id"], each["state"]) for each in result["members"])


def _services(result: dict[str, Any]) -> Names:
    return ((each["name"], each["kind"]) for each in result["services"])


def _tasks(result: dict[str, Any]) -> Names:
    return ((each["id"], f"{each['state']} in {each['queue']}") for each in result["tasks"])


def _queues(result: dict[str, Any]) -> Names:
    return ((name, f"{counts['pending']} pending") for name, counts in result["queues"].items())


def _peers(result: dict[str, Any]) -> Names:
    return ((each["name"], " ".join(each["allowed_ips"])) for each in result["peers"])


peer_names = _from_daemon("tunnel_list", _peers, consistency="local")
queue_names = _from_daemon("queue_stats", _queues, consistency="local")
node_ids = _from_daemon("members", _members)
service_names = _from_daemon("service_list", _services, consistency="local")


def task_ids(state: str | None = None) -> Completion:
    """Complete the ids of the oldest tasks, optionally only of those in `state`."""
    wanted = {"state": state} if state else {}
    return _from_daemon("queue_list", _tasks, consistency="local", **wanted)
