"""Shell completion of the names of nodes, services, queues, tasks and tunnel peers.

The names come from the daemon. The timeout is short and errors are ignored, since nobody wants an
error message for pressing Tab.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal, TypeAlias, TypeVar

import click
from click.shell_completion import CompletionItem

from nefia.api.action import Request
from nefia.api.cluster import GetMembers, ServiceList
from nefia.api.queue import QueueList, QueueStats, State
from nefia.api.tunnels import TunnelList
from nefia.base.errors import NefiaError
from nefia.base.text import without_controls
from nefia.cli.framework import Setup

TIMEOUT_SECONDS = 0.5

R = TypeVar("R")
Completion: TypeAlias = Callable[[click.Context, click.Parameter, str], list[CompletionItem]]
Names: TypeAlias = Iterable[tuple[str, str]]
"""Names, each with a short description."""


def _from_daemon(request: Request[R], names: Callable[[R], Names]) -> Completion:
    """Return a completion callback that sends `request`, and offers the `names` in its result."""

    def complete(
        context: click.Context, parameter: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        setup = context.find_object(Setup) or Setup()
        setup.timeout = TIMEOUT_SECONDS
        setup.consistency = "local"
        try:
            found = names(setup.call(request))
            return [
                CompletionItem(name, help=without_controls(about))
                for name, about in found
                if name.startswith(incomplete) and name.isprintable()
            ]
        except NefiaError:
            return []

    return complete


peer_names = _from_daemon(
    TunnelList(), lambda page: ((each.name, " ".join(each.allowed_ips)) for each in page.peers)
)
queue_names = _from_daemon(
    QueueStats(), lambda page: ((name, f"{q.pending} pending") for name, q in page.queues.items())
)
node_ids = _from_daemon(GetMembers(), lambda view: ((m.id, m.state) for m in view.members))
service_names = _from_daemon(ServiceList(), lambda view: ((s.name, s.kind) for s in view.services))


def task_ids(state: State | Literal[""] = "") -> Completion:
    """Complete the ids of the oldest tasks, optionally only of those in `state`."""
    return _from_daemon(
        QueueList(state=state), lambda page: ((t.id, f"{t.state} in {t.queue}") for t in page.tasks)
    )
