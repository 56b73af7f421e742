"""The status of the leader's services."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from nefia.api.fields import always_sent


class ServiceStatus(Struct, kw_only=True, omit_defaults=True):
    """One service on one node."""

    name: str
    """Its name in nefia.yaml."""
    kind: str
    """Its kind in nefia.yaml."""
    state: str
    """`stopped`, `waiting`, `starting`, `running` or `stopping`."""
    wanted: bool = always_sent(True)
    """False after `nefia service stop`."""
    since_ms: int
    """How long it has been in this state."""
    term: int | None
    """The term in which it was last started here."""
    error: str | None
    """Why it has failed, or what it waits for."""
    failures: int
    """How many times in a row it has failed."""
    detail: dict[str, Any] | None = None
    """What its kind reports while it runs."""
