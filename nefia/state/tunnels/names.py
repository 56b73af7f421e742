"""The one rule for every change of a person's name: a name that they have had stays theirs.

Tom becomes Thomas and leaves, and another Tom is hired. A script that removes Tom must not hit the
newcomer. So the name is kept, whether an administrator, the provider or a merge has changed it.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from nefia.state.records import MAX_FORMER_NAMES, Person

MAX_CLAIMED_NAMES = MAX_FORMER_NAMES // 2
"""With so many former names, the provider adds no further one. Staff choose their names there, and
must leave room for an administrator's renaming."""


def renamed(person: Person, name: str, *, pins: bool, other_names: Iterable[str] = ()) -> Person:
    """Return the person under this name. With `pins`, the provider no longer changes it.

    `other_names` are those of an entry that is merged into the person. The caller bounds the names.
    """
    own_names = person.former_names
    if person.name not in ("", name):
        own_names += (person.name,)
    gained = [each for each in dict.fromkeys(other_names) if each not in ("", name, *own_names)]
    former_names = (*gained, *own_names)
    is_unpinned = bool(former_names) and not pins
    return replace(person, name=name, former_names=former_names, is_unpinned=is_unpinned)


def renamed_by_provider(person: Person, name: str) -> Person:
    """A return to a former name takes no room. Rather than forget a name, keep the present one."""
    if person.is_pinned or name == person.name:
        return person
    others = tuple([each for each in person.former_names if each != name])
    if len(others) >= MAX_CLAIMED_NAMES:
        return person
    return renamed(replace(person, former_names=others), name, pins=False)
