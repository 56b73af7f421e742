"""Remembers the variables that the units have had, so that their old values stay masked.

A unit's lines are masked when they are read from the journal. By then its `env` may have a new
password, while the journal still has the lines with the old one, which may still be valid.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from nefia.base.atomic_files import write_atomically
from nefia.base.mask import Mask
from nefia.config.schema.service_base import ServiceBase

FILE_NAME = "unit-variables.json"
MAX_FORMER = 1000
"""Beyond this many values that no unit has any more, the oldest are forgotten."""

_Variable = tuple[str, str, str]
"""A unit, and the name and the value of one of its variables."""


def remember(state_dir: Path, services: Iterable[ServiceBase]) -> None:
    """Add the present variables. A failing disk is no reason to refuse them. Blocks."""
    present = [(unit, *each) for it in services for unit in it.units for each in it.env]
    known = _read(state_dir)
    former = [each for each in known if each not in present]
    kept = [*former[-MAX_FORMER:], *present]
    if kept != known:
        with suppress(OSError):
            write_atomically(state_dir / FILE_NAME, msgspec.json.encode(kept), 0o600)


def mask_of(state_dir: Path, service: ServiceBase) -> Mask:
    """Return the mask for what the journal has of a service's unit. Blocks."""
    former = [(name, value) for unit, name, value in _read(state_dir) if unit in service.units]
    return Mask([*service.env, *former])


def _read(state_dir: Path) -> list[_Variable]:
    try:
        return msgspec.json.decode((state_dir / FILE_NAME).read_bytes(), type=list[_Variable])
    except OSError, msgspec.MsgspecError:
        return []
