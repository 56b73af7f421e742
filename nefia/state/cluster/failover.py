"""The former names for reading an event. New code uses `events`."""

from __future__ import annotations

from typing import Any

from nefia.api.history import Failover
from nefia.state.cluster.events import shown, what_happened
from nefia.state.records import Event

FAILOVER = Failover.kind()


def detail_of(event: Event) -> str:
    return shown(event).detail


def facts_of(event: Event) -> dict[str, Any]:
    return {key: what_happened(event).data()[key] for key in ("from", "to", "downtime_ms")}
