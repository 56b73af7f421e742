"""The faults about services that can write data of which nefia does not know."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import KeyMissing, MachineFault

_REMEDY = (
    "Name each directory that it writes to in `data`, `shared_data` or `accept_local_data`, and "
    "push (docs/guides/data.md). If it writes to none, add `accept_local_data: []`."
)
_ADVICE = (
    "name each directory that it writes to in data, shared_data or accept_local_data "
    "(docs/guides/data.md), or add accept_local_data: [] if there is none"
)


class DataNotDeclared(KeyMissing, tag="data_not_declared"):
    """A command that ran before 0.10.0 has none of the keys that say where its data is.

    It can still write anywhere. With one of the keys, it can write only to what it declares.
    """

    headline = "{service} does not say where its data is"
    remedy = _REMEDY
    says = "{service} does not say where its data is, so a failover may leave that data behind"
    advice = _ADVICE
    service: Public[str]


class UnitDataNotDeclared(KeyMissing, tag="unit_data_not_declared"):
    """A unit has `StateDirectory=`, and its service has none of the keys that say where its data
    is. After a failover it would run on another machine's directory, which is empty or old."""

    headline = "{service} does not say where its data is"
    remedy = (
        "Name the directory in `data`, `shared_data` or `accept_local_data`, and push "
        "(docs/guides/data.md)."
    )
    says = "the unit of {service} keeps its state in {paths}, which a failover would leave behind"
    advice = "name that in data, shared_data or accept_local_data (docs/guides/data.md)"
    service: Public[str]
    paths: Public[tuple[str, ...]]


class CannotConfine(MachineFault, tag="cannot_confine"):
    """A command has none of the keys that say where its data is, and this machine has no Landlock
    with which nefia could keep it from writing any."""

    headline = "{service} does not say where its data is, and cannot be confined"
    remedy = _REMEDY
    says = (
        "{service} does not say where its data is, and this machine cannot keep it from writing "
        "any, since {reason}"
    )
    advice = _ADVICE
    service: Public[str]
    reason: Public[str]
    """Why Landlock cannot be used."""


class DataIsNoDirectory(MachineFault, tag="data_is_no_directory"):
    """A command's `accept_local_data` names a file, so the command could not start."""

    headline = "accept_local_data of {service} names a file"
    remedy = "Name the directory that has the file, and push."
    says = "{path} in accept_local_data of {service} is a file, and not a directory"
    advice = "name the directory that has the file"
    service: Public[str]
    path: str
