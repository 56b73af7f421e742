"""Faults, warnings, notices and causes. Each has a stable code, data, and its words.

`worded.py` and `remark.py` have the base classes. Every other module declares the remarks of one
subject. `node.conditions` explains how a remark becomes an alert.
"""

from functools import cache
from importlib import import_module
from pkgutil import iter_modules

from nefia.api.fields import derived_from
from nefia.api.remarks.remark import (
    Cause,
    Coded,
    Fault,
    Impact,
    MachineFault,
    Notice,
    Remark,
    StatusWarning,
)

__all__ = [
    "Cause",
    "Coded",
    "Fault",
    "Impact",
    "MachineFault",
    "Notice",
    "Remark",
    "StatusWarning",
    "declaration_of",
    "declared",
    "fact_of",
    "kind_of",
    "remedy_of",
]


@cache
def _import_declarations() -> None:
    """Import every module that declares remarks.

    This reads the disk, which may hang. So it runs only once, while the daemon imports its modules.
    """
    for module in iter_modules(__path__):
        import_module(f"{__name__}.{module.name}")


def declared(base: type[Remark]) -> dict[str, type[Remark]]:
    """Return the remarks that derive from `base`, by code."""
    _import_declarations()
    found = {kind.code(): kind for kind in derived_from(base) if kind.code()}
    return dict(sorted(found.items()))


@cache
def _conditions() -> dict[str, type[Remark]]:
    return declared(Fault) | declared(StatusWarning) | declared(Notice)


def kind_of(code: str) -> type[Remark] | None:
    """Return the fault, warning or notice with this code, unless this version does not know it."""
    return _conditions().get(code)


def declaration_of(condition: Coded) -> type[Remark]:
    """Return the condition's class. A code that only a later version knows is a plain warning."""
    return kind_of(condition.code) or StatusWarning


def fact_of(condition: Coded) -> str:
    """Return what is wrong, without the step. If the data cannot be read, return the message."""
    kind = kind_of(condition.code)
    remark = condition.read(kind) if kind else None
    return remark.shown_fact() if remark else condition.message


def remedy_of(condition: Coded) -> str:
    """Return what to do. Data that cannot be read gives the general remedy, and a new code ""."""
    kind = declaration_of(condition)
    remark = condition.read(kind)
    return remark.remedy() if remark else kind.general_remedy()
