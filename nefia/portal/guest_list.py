"""Reads a list of people, as it is pasted from a spreadsheet or from a CSV file.

Only a header says what a column is. Without one, each line is one name or one email address.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from attrs import frozen

from nefia.api.tunnels import MAX_OWNER_CHARACTERS
from nefia.base import spreadsheets
from nefia.base.text import PEER_NAME
from nefia.config.tunnel.peer_names import as_name, composed
from nefia.portal.words import Invalid

MAX_GUESTS = 100
SEPARATORS = "\t;,|"
HEADINGS = {
    "name": ("name", "fullname", "displayname", "person"),
    "first": ("firstname", "givenname"),
    "last": ("lastname", "surname", "familyname"),
    "email": ("email", "emailaddress", "mail"),
    "group": ("group",),
}
"""The headings of each column, in lower case and without anything but letters."""

_EMAIL = re.compile(r"[^\s@<>,;]+@[^\s@<>,;]+")
_INVISIBLE = re.compile("[\ufeff\u200b\u200e\u200f\u202a-\u202e]")


@frozen
class Guest:
    name: str
    """That of the device. It also identifies the person."""
    full_name: str
    email: str
    group: str


def read(text: str) -> tuple[list[Guest], list[str]]:
    """Return the guests, and the titles and headings that were ignored. Raises Invalid."""
    columns, rows, ignored = _table(_INVISIBLE.sub("", composed(text)))
    if not 0 < len(rows) <= MAX_GUESTS:
        raise Invalid("list", f"Paste 1 to {MAX_GUESTS} people. This list has {len(rows)}.")
    guests: list[Guest] = []
    lines: dict[str, int] = {}
    for line, cells in rows:
        if any(cells[len(columns) :]):
            raise _wrong(line, "has more cells than the header")
        guests.append(guest := _guest(line, dict(zip(columns, cells, strict=False))))
        if (first := lines.setdefault(guest.name.casefold(), line)) != line:
            raise _wrong(line, f"gives the same device name as line {first}: {guest.name}")
    return guests, ignored


def _table(text: str) -> tuple[list[str], list[tuple[int, list[str]]], list[str]]:
    """Return what each column is, the rows with their line numbers, and what was ignored."""
    for separator in [each for each in SEPARATORS if each in text] + ["\t"]:
        rows = [*_rows(text, separator)]
        for at, (line, cells) in enumerate(rows):
            columns = [*map(_column, cells)]
            if {*columns} <= {"", "group"}:
                continue
            if len(cells) == 1 and separator != "\t":
                break  # Below a single heading, a comma is part of a name.
            if any(columns.count(each) > 1 for each in HEADINGS):
                raise _wrong(line, "has two headings that mean the same")
            ignored = [" ".join(above).strip() for _, above in rows[:at]]
            ignored += [each for each in cells if each and not _column(each)]
            return columns, [row for row in rows[at + 1 :] if row[1] != cells], ignored
    rows = [*_rows(text, "\t")]
    for line, cells in rows:
        if any(cells[1:]) or {*cells[0]} & {*SEPARATORS}:
            raise _wrong(line, "has several columns. Add a first row with Name, Email or Group")
    rows = [(line, ["", cells[0]] if "@" in cells[0] else cells) for line, cells in rows]
    return ["name", "email"], rows, []


def _rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    for line, cells in spreadsheets.rows(text, separator):
        yield line, [re.sub(r"[^\S\n]+", " ", each) for each in cells]


def _column(heading: str) -> str:
    """Google Workspace ends some headings with a remark, such as "[Required]"."""
    word = re.sub(r"\[[^\[\]]*\]$|[\s_:*-]", "", heading.casefold())
    return next((column for column, words in HEADINGS.items() if word in words), "")


def _guest(line: int, cells: dict[str, str]) -> Guest:
    name, first, last, email, group = (cells.get(column, "") for column in HEADINGS)
    # Beside a first name, "Name" may be the surname or the full name.
    name = name if first in name and name else f"{first} {last or name}".strip()
    if not (name + email).isprintable():
        raise _wrong(line, "has a line break or a hidden character in a cell, or an open quote")
    if max(len(name), len(email)) > MAX_OWNER_CHARACTERS:
        raise _wrong(line, f"has a cell of more than {MAX_OWNER_CHARACTERS} characters")
    if email and not _EMAIL.fullmatch(email):
        raise _wrong(line, f"has “{email}”, which is not one plain email address")
    if group and not re.fullmatch(PEER_NAME, group):
        raise _wrong(line, f"has the group “{group[:50]}”. Use up to 40 letters, digits and ._@-")
    if not (device := as_name(email.lower() or name)):
        raise _wrong(line, "has neither a name nor an email address")
    return Guest(device, name, email, group)


def _wrong(line: int, what: str) -> Invalid:
    return Invalid("list", f"Line {line} {what}.")
