"""How many devices have answered a new hub, for the record of a failover."""

from __future__ import annotations

from collections.abc import Sequence

from attrs import frozen

from nefia.api.history import DevicesBack


@frozen
class Attendance:
    """The count of one tunnel."""

    connected: int
    answered: int
    last_answer_at: float | None
    """On this node's clock, or None if no device has answered."""


def devices_back(tunnels: Sequence[Attendance], down_since: float | None) -> DevicesBack | None:
    """Sum up all tunnels. `down_since` is the start of the downtime on this node's clock."""
    if not tunnels:
        return None
    answers = [each.last_answer_at for each in tunnels if each.last_answer_at is not None]
    within_ms = None
    if answers and down_since is not None:
        within_ms = max(0, round((max(answers) - down_since) * 1000))
    return DevicesBack(
        connected=sum(each.connected for each in tunnels),
        answered=sum(each.answered for each in tunnels),
        within_ms=within_ms,
    )
