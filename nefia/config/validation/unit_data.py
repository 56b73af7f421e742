"""Finds the units that tell systemd of lasting data, and do not tell nefia.

A unit is not confined, so `StateDirectory=` is the only sign that it has data.
"""

from __future__ import annotations

from collections.abc import Iterator

from nefia.api.remarks.confinement import UnitDataNotDeclared
from nefia.config import units
from nefia.config.schema.service_base import Origin
from nefia.config.schema.systemd import SystemdConfig


def missing_keys(service: SystemdConfig) -> Iterator[UnitDataNotDeclared]:
    """Yield the fault with which a unit goes on if it is carried over. Blocks."""
    if service.origin is Origin.CARRIED_OVER:
        yield from _undeclared(service)


def faults(service: SystemdConfig) -> Iterator[UnitDataNotDeclared]:
    """Yield the same fault for any other unit, which commands then refuse. Blocks."""
    if service.origin is not Origin.CARRIED_OVER:
        yield from _undeclared(service)


def _undeclared(service: SystemdConfig) -> Iterator[UnitDataNotDeclared]:
    if service.has_data_key:
        return
    for shown in units.show_recent(service.unit, "StateDirectory"):
        if paths := tuple(f"/var/lib/{name}" for name in units.words(shown["StateDirectory"])):
            yield UnitDataNotDeclared(service.name, paths)
