"""How many devices have answered a new hub, for the record of a failover."""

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

    @classmethod
    def total(cls, parts: Sequence[Attendance]) -> Attendance:
        answers = [each.last_answer_at for each in parts if each.last_answer_at is not None]
        return cls(
            connected=sum(each.connected for each in parts),
            answered=sum(each.answered for each in parts),
            last_answer_at=max(answers, default=None),
        )


def devices_back(tunnels: Sequence[Attendance], down_since: float | None) -> DevicesBack | None:
    """Sum up all tunnels. `down_since` is the start of the downtime on this node's clock."""
    if not tunnels:
        return None
    total = Attendance.total(tunnels)
    within_ms = None
    if total.last_answer_at is not None and down_since is not None:
        within_ms = max(0, round((total.last_answer_at - down_since) * 1000))
    return DevicesBack(connected=total.connected, answered=total.answered, within_ms=within_ms)
