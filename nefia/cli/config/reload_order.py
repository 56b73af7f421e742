"""Keeps `systemctl reload nefia` from giving a new unit to the leader alone.

Only a node that lists a unit gates it. So an enabled unit would go on running on the standbys,
while the leader shows it as a service.
"""

import os

from nefia.api.cluster import GetMembers, GetStatus
from nefia.base.errors import Conflict, NefiaError
from nefia.cli.framework import Setup
from nefia.config import Config, units

ASK_SECONDS = 5.0


def require_standbys_first(setup: Setup, config: Config) -> None:
    """Raise Conflict if this is the leader's reload, and a standby would not gate a new unit."""
    # systemd sets this for ExecReload=. Any other `config check` may well precede a push.
    if "MAINPID" not in os.environ:
        return
    new = [unit for each in config.services for unit in each.units if _runs_ungated(unit)]
    if new and (standbys := _standbys_without_edits(setup)):
        raise Conflict(
            f"{new[0]} is new in services:, and would go on running on {', '.join(standbys)}",
            hint="run nefia config push, or edit and reload the other servers first",
        )


def _runs_ungated(unit: str) -> bool:
    return any(map(units.runs_ungated, units.show(unit, *units.GATING)))


def _standbys_without_edits(setup: Setup) -> list[str]:
    """Return the servers that still have the settings that the leader runs, if this node leads."""
    try:
        if not setup.call(GetStatus(), timeout=ASK_SECONDS).is_leader:
            return []
        members = setup.call(GetMembers(), timeout=ASK_SECONDS).members
    except NefiaError:
        return []
    servers = (it for it in members if it.reachable and not it.local and it.fitness != "witness")
    return [each.id for each in servers if not each.config_drift]
