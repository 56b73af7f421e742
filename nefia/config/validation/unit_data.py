"""Finds the units that tell systemd of lasting data, and do not tell nefia.

A unit is not confined, so `StateDirectory=` is the only sign that it has data.
"""

from __future__ import annotations

from collections.abc import Iterator

from nefia.api.remarks.confinement import UnitDataNotDeclared
from nefia.config import units
from nefia.config.schema.systemd import SystemdConfig


def undeclared(service: SystemdConfig) -> Iterator[UnitDataNotDeclared]:
    """Yield a fault if the unit has a state directory, and the service no data key. Blocks."""
    if service.has_data_key:
        return
    for shown in units.show_recent(service.unit, "StateDirectory"):
        if paths := tuple(f"/var/lib/{name}" for name in units.words(shown["StateDirectory"])):
            yield UnitDataNotDeclared(service.name, paths)
