"""Compares two configurations, for a reload and for detecting drift between nodes."""

from collections.abc import Mapping


def differing(one: Mapping[str, object], other: Mapping[str, object]) -> list[str]:
    """Return the keys that differ between two results of `values_of`, which have dotted keys.

    Suppose that only one side has `a.b`. If the other side has further keys in the section `a`, its
    version of nefia just does not know `a.b`, and that is no difference. If it lacks the whole
    section, as for a missing service, the key differs.
    """
    shared_sections = _sections(one) & _sections(other)
    found = []
    for key in dict.fromkeys([*one, *other]):
        if one.get(key) == other.get(key):
            continue
        is_on_both_sides = key in one and key in other
        if is_on_both_sides or _section(key) not in shared_sections:
            found.append(key)
    return found


def _section(key: str) -> str:
    return key.rpartition(".")[0]


def _sections(values: Mapping[str, object]) -> set[str]:
    return set(map(_section, values))
