"""The table of all admin actions with their handlers."""

from __future__ import annotations

from nefia.admin.actions import (
    certificate,
    cluster,
    config,
    queue,
    service,
    session,
    statement,
    tunnel,
)
from nefia.admin.actions.action import Action

ACTIONS: dict[str, Action] = {
    action.name: action
    for subject in (cluster, service, session, queue, tunnel, statement, config, certificate)
    for action in subject.ACTIONS
}
