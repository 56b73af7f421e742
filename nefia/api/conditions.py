"""The action that lists the conditions of the whole cluster."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from nefia.api.action import Read, ReadResult


class Condition(Struct, kw_only=True):
    """A fault, a warning or a notice that alerts, which has begun and not ended."""

    node_id: str
    """The member that it concerns. Empty if it concerns the whole cluster."""
    since: str
    """When the leader recorded its beginning."""
    code: str
    """Its code in the runbook."""
    level: str
    """`fault`, `warning`, `notice`, or `ignored` for a warning in `ignore_warnings`."""
    message: str
    """The sentence, with the figures of the time when it was recorded."""
    data: dict[str, Any]
    """The fields that the runbook lists for the code. Long texts and lists are cut."""
    remedy: str
    """What to do. Empty if only a later version knows the code."""
    is_outage: bool
    """True if clients are affected."""
    is_gone: bool = False
    """True if the leader knows that it does not hold at the moment. Its end is then recorded within
    seconds, or held back because it keeps returning. Absent before 0.7.0."""


class Conditions(ReadResult):
    conditions: list[Condition]
    """Oldest first."""


class GetConditions(Read[Conditions]):
    """List what is wrong on any member, as the leader has recorded it. A condition appears once it
    has lasted, usually for 10 s, and stays for a while after its end if it keeps returning."""

    action = "conditions"
