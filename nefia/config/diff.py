"""Compares two configurations, for a reload and for detecting drift between nodes."""

from __future__ import annotations

from collections.abc import Mapping


def differing(one: Mapping[str, object], other: Mapping[str, object]) -> list[str]:
    """Return the keys that differ between two results of `values_of`.

    A key that only one side has counts only if the other side lacks its whole section. Otherwise it
    is a key that the other side's version of nefia does not know.
    """
    sections = _sections(one) & _sections(other)
    return [
        key
        for key in dict.fromkeys([*one, *other])
        if one.get(key) != other.get(key)
        and (key in one.keys() & other.keys() or _section(key) not in sections)
    ]


def _section(key: str) -> str:
    return key.rpartition(".")[0]


def _sections(values: Mapping[str, object]) -> set[str]:
    return set(map(_section, values))
