"""Reads and writes a list that gives VPN devices to people, as it is pasted from a spreadsheet.

    Device, Person
    ada-laptop, Ada
    lin-phone, "Surname, Name"

The header is optional, and the separator may also be a semicolon or a tab.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable

from nefia.api.hub.assignments import MAX_ASSIGNMENTS, Assignment, Suggestion
from nefia.api.hub.grants import MAX_PERSON_CHARACTERS
from nefia.base import spreadsheets
from nefia.base.errors import InvalidArgument

HEADER = "Device, Person"
_ROW = re.compile(r"([^\t;,]*)(?:([\t;,])(.*))?")
"""A device's name or key has none of the separators, so the first one ends it."""


def read(text: str, most: int = MAX_ASSIGNMENTS) -> tuple[Assignment, ...]:
    """Return the rows that name a person. Raises InvalidArgument."""
    found: list[Assignment] = []
    for number, line in enumerate(spreadsheets.lines(text.removeprefix("\ufeff")), 1):
        device, person = _cells(number, line.removesuffix("\n"))
        is_header = not found and f"{device}, {person}".casefold() == HEADER.casefold()
        if person and not is_header:
            found.append(Assignment(device, person))
    if not 0 < len(found) <= most:
        raise InvalidArgument(
            f"A list gives 1 to {most} devices to people. This one gives {len(found)}."
        )
    return tuple(found)


def _cells(number: int, line: str) -> tuple[str, str]:
    """Return the device and the person in line `number`. Raises InvalidArgument."""
    if not line.strip():
        return "", ""
    row = _ROW.fullmatch(line)
    if row is None or row[2] is None:
        raise _wrong(number, "needs a device and a person, with a comma between them")
    if len(line) > 4 * MAX_PERSON_CHARACTERS:
        raise _wrong(number, "is too long")
    try:
        [cells] = csv.reader([row[3].strip()], delimiter=row[2], strict=True)
    except csv.Error:
        raise _wrong(number, "has a misplaced quote") from None
    if any(each.strip() for each in cells[1:]):
        raise _wrong(number, 'has more than two cells. Put a name like "Surname, Name" in quotes')
    device = spreadsheets.unescape(row[1].strip().strip('"'))
    person = " ".join(spreadsheets.unescape("".join(cells).strip()).split())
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
