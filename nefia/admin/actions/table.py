"""The tables of actions by which requests are parsed and routed, even while no node runs."""

from nefia.admin.actions.action import actions_of
from nefia.admin.actions.cluster import ClusterActions
from nefia.admin.actions.kv import KvActions
from nefia.admin.actions.queue import QueueActions
from nefia.admin.actions.session import SessionActions
from nefia.api.action import declarations

ACTIONS = declarations()
COMMANDS = {
    action.name: action
    for owner in (ClusterActions, QueueActions, SessionActions, KvActions)
    for action in actions_of(owner)
    if action.view is not None
}
"""The actions that are proposed in batches, without a task."""
