"""What a shell is told when it completes a name: the daemon knows the names.

It is asked for a moment only, and never complained about: whoever presses Tab wants no error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import click
from click.shell_completion import CompletionItem

from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup

PATIENCE_SECONDS = 0.5

Completion: TypeAlias = Callable[[click.Context, click.Parameter, str], list[CompletionItem]]
Names: TypeAlias = Iterable[tuple[str, str]]
"""Each with a word or two on it."""


def _asking(action: str, names: Callable[[dict[str, Any]], Names], **params: str) -> Completion:
    def complete(
        context: click.Context, parameter: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        setup = context.find_object(Setup) or Setup()
        try:
            found = names(setup.ask(action, timeout=PATIENCE_SECONDS, **params))
            return [
                CompletionItem(name, help=about)
                for name, about in found
                if name.startswith(incomplete)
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


peer_names = _asking("tunnel_list", _peers, consistency="local")
queue_names = _asking("queue_stats", _queues, consistency="local")
node_ids = _asking("members", _members)
service_names = _asking("service_list", _services, consistency="local")


def task_ids(state: str | None = None) -> Completion:
    """The oldest, of those in this state."""
    wanted = {"state": state} if state else {}
    return _asking("queue_list", _tasks, consistency="local", **wanted)
