"""The table of all admin actions.

The parser checks requests against it, and `tools/admin_api.py` writes docs/admin-api.md from it.
"""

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

PEER_ACTIONS = frozenset(
    {"members", "settings", "certificate_report", "renew_certificate"}
    | {name for name, action in ACTIONS.items() if action.may_be_forwarded}
)
"""The actions that a member performs for another: those that clients may forward, the two by
which followers learn the leader's view, and the two that keep certificates valid."""
