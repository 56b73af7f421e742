"""Reads and writes a list that gives VPN devices to people, as it is pasted from a spreadsheet.

    Device, Person
    ada-laptop, Ada
    lin-phone, "Surname, Name"

The header is optional, and the separator may also be a semicolon or a tab.
"""

import re
from collections.abc import Iterable

from nefia.api.hub.assignments import MAX_ASSIGNMENTS, Assignment, Suggestion
from nefia.api.hub.grants import MAX_PERSON_CHARACTERS
from nefia.base import spreadsheets
from nefia.base.errors import InvalidArgument

HEADER = "Device, Person"
_SEPARATOR = re.compile(r"[\t;,]")
"""A device's name or key has none of the separators, so the first one ends it."""


def read(text: str, most: int = MAX_ASSIGNMENTS) -> tuple[Assignment, ...]:
    """Return the rows that name a person. Raises InvalidArgument."""
    found: list[Assignment] = []
    first = _SEPARATOR.search(text)
    separator = first[0] if first else ","
    for number, cells in spreadsheets.rows(text.removeprefix("\ufeff"), separator):
        device, person = _device_and_person(number, cells)
        is_header = not found and f"{device}, {person}".casefold() == HEADER.casefold()
        if person and not is_header:
            found.append(Assignment(device, person))
    if not 0 < len(found) <= most:
        raise InvalidArgument(
            f"A list gives 1 to {most} devices to people. This one gives {len(found)}."
        )
    return tuple(found)


def _device_and_person(number: int, cells: list[str]) -> tuple[str, str]:
    """Check the row in line `number`. Raises InvalidArgument."""
    if len(cells) < 2 or _SEPARATOR.search(cells[0]):
        raise _wrong(number, "needs a device and a person, with the same separator on every line")
    if any("\n" in each for each in cells):
        raise _wrong(number, "has a misplaced quote, or a line break in a cell")
    if any(cells[2:]):
        raise _wrong(number, 'has more than two cells. Put a name like "Surname, Name" in quotes')
    device = spreadsheets.unescape(cells[0])
    person = " ".join(spreadsheets.unescape(cells[1]).split())
    if person and not device:
        raise _wrong(number, "has no device")
    if not (device + person).isprintable() or max(len(device), len(person)) > MAX_PERSON_CHARACTERS:
        raise _wrong(number, "has a hidden character, or a name that is too long")
    return device, person


def _wrong(number: int, what: str) -> InvalidArgument:
    return InvalidArgument(f"Line {number} {what}.")


def write(suggestions: Iterable[Suggestion]) -> str:
    rows = (f"{_cell(it.device)}, {_cell(it.person)}\n" for it in suggestions)
    return "".join([f"{HEADER}\n", *rows])


def _cell(text: str) -> str:
    text = spreadsheets.escape(text)
    if "," in text or '"' in text:
        return '"' + text.replace('"', '""') + '"'
    return text
