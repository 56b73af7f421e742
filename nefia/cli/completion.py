"""Shell completion of the names of nodes, services, queues, tasks and tunnel peers.

The names come from the daemon. The timeout is short and errors are ignored, since nobody wants an
error message for pressing Tab. Quick commands import this module, so each request is imported only
when it is sent.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Literal, TypeAlias

import click
lazy from click.shell_completion import CompletionItem

from nefia.base.errors import NefiaError
from nefia.base.text import without_controls
from nefia.cli.framework import Setup
lazy from nefia.api.cluster import GetMembers, ServiceList
lazy from nefia.api.hub.tunnels import TunnelList
lazy from nefia.api.queue import QueueList, QueueStats, State

TIMEOUT_SECONDS = 0.5

Completion: TypeAlias = Callable[[click.Context, click.Parameter, str], list["CompletionItem"]]
Names: TypeAlias = Iterable[tuple[str, str]]
"""Names, each with a short description."""


def _from_daemon(ask: Callable[[Setup], Names]) -> Completion:
    """Return a completion callback that offers the names which `ask` gets from the daemon."""

    def complete(
        context: click.Context, parameter: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        setup = context.find_object(Setup) or Setup()
        setup.timeout = TIMEOUT_SECONDS
        setup.consistency = "local"
        try:
            return [
                CompletionItem(name, help=without_controls(about))
                for name, about in ask(setup)
                if name.startswith(incomplete) and name.isprintable()
            ]
        except NefiaError:
            return []

    return complete


@_from_daemon
def peer_names(setup: Setup) -> Names:
    return ((each.name, " ".join(each.allowed_ips)) for each in setup.call(TunnelList()).peers)


@_from_daemon
def queue_names(setup: Setup) -> Names:
    queues = setup.call(QueueStats()).queues
    return ((name, f"{counts.pending} pending") for name, counts in queues.items())


@_from_daemon
def node_ids(setup: Setup) -> Names:
    return ((each.id, each.state) for each in setup.call(GetMembers()).members)


@_from_daemon
def service_names(setup: Setup) -> Names:
    return ((each.name, each.kind) for each in setup.call(ServiceList()).services)


def task_ids(state: State | Literal[""] = "") -> Completion:
    """Complete the ids of the oldest tasks, optionally only of those in `state`."""
    return _from_daemon(partial(_tasks, state))


def _tasks(state: State | Literal[""], setup: Setup) -> Names:
    tasks = setup.call(QueueList(state=state)).tasks
    return ((each.id, f"{each.state} in {each.queue}") for each in tasks)
