"""Reads and writes a list that gives VPN devices to people, as it is pasted from a spreadsheet.

    Device, Person
    ada-laptop, Ada
    lin-phone, "Surname, Name"

Only a header says what a column is. Without one, each line has a device and then a person.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

from nefia.api.hub.assignments import MAX_ASSIGNMENTS, Assignment, Suggestion
from nefia.api.hub.grants import MAX_PERSON_CHARACTERS
from nefia.base import spreadsheets
from nefia.base.errors import InvalidArgument
from nefia.base.spreadsheets import PERSON_HEADINGS, QUOTE_COMMAS, SEPARATORS, Table, wrong_line

HEADER = "Device, Person"
HEADINGS = PERSON_HEADINGS | {
    "device": ("device", "devicename", "peer", "machine", "computer", "computername", "hostname"),
    "person": ("person", "owner", "user", "assignedto"),
}
_WAYS_TO_NAME = ({"person"}, {"name", "first", "last"}, {"email"})
"""The first of these that a list has gives its people, and the others are ignored."""
_SEPARATOR = re.compile(f"[{SEPARATORS}]")
"""A device's name or key has none of the separators, so the first one ends it."""


class AssignmentList(NamedTuple):
    rows: tuple[Assignment, ...]
    """Those that name a person."""
    ignored: list[str]
    """The titles above the header, and the headings of the other columns."""


def read(text: str, most: int = MAX_ASSIGNMENTS) -> AssignmentList:
    """Raises InvalidArgument and TooLarge."""
    table = spreadsheets.table(text, _as_header) or _two_columns(text)
    rows = (_assignment(line, table.by_column(line, cells)) for line, cells in table.rows)
    found = tuple(each for each in rows if each.person)
    if not 0 < len(found) <= most:
        raise InvalidArgument(
            f"A list gives 1 to {most} devices to people. This one gives {len(found)}."
        )
    return AssignmentList(found, table.titles + table.unused)


def _as_header(cells: list[str]) -> list[str] | None:
    columns = spreadsheets.meanings(cells, HEADINGS)
    for naming in _WAYS_TO_NAME:
        if "device" in columns and naming & {*columns}:
            return [each if each in {"device", *naming} else "" for each in columns]
    return None


def _two_columns(text: str) -> Table:
    first = _SEPARATOR.search(text)
    rows = [*spreadsheets.tidy_rows(text, first[0] if first else ",")]
    for line, cells in rows:
        if {"device", "person"} & {*map(spreadsheets.word, cells)}:
            raise wrong_line(line, "is a header, and needs both of the headings Device and Person")
        if len(cells) < 2 or _SEPARATOR.search(cells[0]):
            what = "needs a device and a person, with the same separator on every line"
            raise wrong_line(line, what)
        if any(cells[2:]):
            header = "or add a first row with the headings Device and Person"
            raise wrong_line(line, f"has more than two cells. {QUOTE_COMMAS}, {header}")
    return Table([], ["Device", "Person"], ["device", "person"], rows)


def _assignment(line: int, cells: dict[str, str]) -> Assignment:
    """Raises InvalidArgument."""
    if any("\n" in each for each in cells.values()):
        raise wrong_line(line, "has a misplaced quote, or a line break in a cell")
    cells = {column: spreadsheets.unescape(cell) for column, cell in cells.items()}
    device = cells.get("device", "")
    person = cells.get("person") or spreadsheets.full_name(cells) or cells.get("email", "")
    if _SEPARATOR.search(device):
        raise wrong_line(line, "needs one device, and the same separator as the header")
    if person and not device:
        raise wrong_line(line, "has no device")
    if not (device + person).isprintable() or max(len(device), len(person)) > MAX_PERSON_CHARACTERS:
        raise wrong_line(line, "has a hidden character, or a name that is too long")
    return Assignment(device, person)


def write(suggestions: Iterable[Suggestion]) -> str:
    rows = (f"{_cell(it.device)}, {_cell(it.person)}\n" for it in suggestions)
    return "".join([f"{HEADER}\n", *rows])


def _cell(text: str) -> str:
    text = spreadsheets.escape(text)
    if "," in text or '"' in text:
        return '"' + text.replace('"', '""') + '"'
    return text
