"""How well a member would lead, as the status, the members and `watch` show it."""

from __future__ import annotations

from msgspec import Struct

from nefia.api.remarks import Coded


class Fitness(Struct, kw_only=True):
    fitness: str = "fit"
    """Its eligibility to lead: `fit`, `suspect` (eligible, but others are preferred), `unfit` (not
    eligible), `drained` or `witness`."""
    priority: int = 50
    """Its priority, with the weights of its checks."""
    unfit_because: str | None = None
    """Why it is not `fit`, as a clause."""
    cause: Coded | None = None
    """The same, with its code and data."""
    config_drift: str | None = None
    """The settings in which it differs from the leader."""
