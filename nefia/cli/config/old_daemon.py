"""What `config check` asks of a daemon of an earlier release, before an upgrade has stopped it."""

from typing import Any

import nefia
from nefia.base.errors import NefiaError, NewerFormat
from nefia.base.feature_levels import BEFORE_UPGRADE, HOW_TO_UPGRADE, NEWEST_LEVEL, OLDEST_LEVEL
from nefia.cli.framework import Setup
from nefia.client.admin_client import AdminClient
lazy from nefia.cli.feature_parts import command_parts
lazy from nefia.config import Config
lazy from nefia.services.shares.advice import notes_for_services

ANSWER_SECONDS = 5.0


def status_before_upgrade(setup: Setup) -> dict[str, Any] | None:
    """Return the running daemon's status as JSON, if its cluster is below this version's level.

    That is so until the last voter is upgraded. Otherwise, or if no daemon answers, return None.
    """
    status = _ask(setup, "status")
    return status if status and status["feature_level"] < NEWEST_LEVEL else None


def _ask(setup: Setup, action: str) -> dict[str, Any] | None:
    """An old daemon's answers need not fit today's types."""
    try:
        with AdminClient(setup.socket_path()) as client:
            return client.call(action, timeout=ANSWER_SECONDS)
    except NefiaError:
        return None


def _members(setup: Setup) -> list[dict[str, Any]]:
    return [*(_ask(setup, "members") or {}).get("members", ())]


def _is_upgraded(members: list[dict[str, Any]]) -> bool:
    """Return whether the running daemon itself has this version."""
    return any(each["local"] and each.get("version") == nefia.__version__ for each in members)


def notes_before_upgrade(setup: Setup, config: Config) -> list[str]:
    """Return the steps that only the operator can judge."""
    if status_before_upgrade(setup) is None:
        return []

    notes = [note for part in command_parts() for note in part.notes_before_upgrade(setup, config)]
    return [*notes, *(f"{BEFORE_UPGRADE} {each}" for each in notes_for_services(config))]


def require_upgradable(setup: Setup) -> None:
    """Raise NewerFormat if this version would refuse some of the running daemon's peers."""
    status = status_before_upgrade(setup)
    if status is None or (level := status["feature_level"]) >= OLDEST_LEVEL:
        return
    members = _members(setup)
    if len(members) > 1 and not _is_upgraded(members):
        raise NewerFormat(
            f"the running daemon's cluster has the feature level {level}, and nefia "
            f"{nefia.__version__} cannot run beside a member below {OLDEST_LEVEL}",
            hint=HOW_TO_UPGRADE,
        )
