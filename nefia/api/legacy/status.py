"""Reads the parts of a status that daemons before 0.3.0 send only as sentences."""

from __future__ import annotations

from nefia.api.eligibility import Fitness
from nefia.api.legacy.history import read_unfitness
from nefia.api.remarks import Cause, Coded
from nefia.api.status import Status


def remarks_of(status: Status) -> list[Coded]:
    """Return the warnings, and then the notices. Those of an older daemon have no code."""
    if status.remarks:
        return sorted(status.remarks, key=lambda each: each.level != "warning")
    return [
        *(Coded("", "warning", each) for each in status.warnings or [status.warning] if each),
        *(Coded("", "notice", each) for each in status.notices or [status.note] if each),
    ]


def is_because(fitness: Fitness, cause: type[Cause]) -> bool:
    """Return whether a member is not fit for this cause."""
    found = fitness.cause or read_unfitness(fitness.unfit_because or "").coded()
    return found.code == cause.code()
