"""The table of all admin actions with their handlers."""

from __future__ import annotations

from nefia.admin.actions import (
    certificate,
    cluster,
    config,
    grants,
    portal,
    queue,
    restore,
    service,
    session,
    statement,
    tunnel,
)
from nefia.admin.actions.action import Action

_SUBJECTS = (
    *(cluster, restore, service, session, queue, tunnel, grants),
    *(statement, config, certificate, portal),
)
ACTIONS: dict[str, Action] = {
    action.name: action for subject in _SUBJECTS for action in subject.ACTIONS
}
