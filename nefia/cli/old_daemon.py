"""Stops a rolling upgrade that would skip a release, before it has stopped a daemon."""

from __future__ import annotations

import nefia
from nefia.admin.client import AdminClient
from nefia.base.errors import NefiaError, NewerFormat
from nefia.base.feature_levels import HOW_TO_UPGRADE, OLDEST_LEVEL
from nefia.cli.framework import Setup

ANSWER_SECONDS = 5.0


def require_upgradable(setup: Setup) -> None:
    """Raise NewerFormat if this version would refuse some of the running daemon's peers."""
    try:
        # An old daemon's answers need not fit today's types.
        with AdminClient(setup.socket_path()) as client:
            level = client.call("status", timeout=ANSWER_SECONDS)["feature_level"]
            if level >= OLDEST_LEVEL:
                return
            members = client.call("members", timeout=ANSWER_SECONDS)["members"]
    except NefiaError:
        return
    is_upgraded = any(
        each["local"] and each.get("version") == nefia.__version__ for each in members
    )
    if len(members) > 1 and not is_upgraded:
        raise NewerFormat(
            f"the running daemon's cluster has the feature level {level}, and nefia "
            f"{nefia.__version__} cannot run beside a member below {OLDEST_LEVEL}",
            hint=HOW_TO_UPGRADE,
        )
