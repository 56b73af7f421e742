"""Reads a list of people, as it is pasted from a spreadsheet or from a CSV file.

Only a header says what a column is. Without one, each line is one name or one email address.
"""

import re

from attrs import frozen

from nefia.api.hub.guests import MAX_GUESTS
from nefia.api.hub.tunnels import MAX_OWNER_CHARACTERS
from nefia.base import spreadsheets
from nefia.base.errors import InvalidArgument
from nefia.base.spreadsheets import PERSON_HEADINGS, SEPARATORS, Table, full_name, word, wrong_line
from nefia.base.text import PEER_NAME
from nefia.config.tunnel.peer_names import as_name, composed
from nefia.portal.words import Invalid

HEADINGS = PERSON_HEADINGS | {"name": (*PERSON_HEADINGS["name"], "person"), "group": ("group",)}
"""The headings of each column, in lower case and without anything but letters."""
OTHER_EMAIL_HEADINGS = ("primaryemail", "userprincipalname")
"""In a list without an email column, the first of these that it has is that column."""

_ACTIVE = ("active", "enabled")
_YES = ("true", "yes", "1")
_NO = ("false", "no", "0")
ACTIVE_VALUES = {
    **dict.fromkeys(("status", "accountstatus", "userstatus"), _ACTIVE),
    **dict.fromkeys(("accountenabled", "enabled", "active", "isactive"), _YES),
    **dict.fromkeys(("suspended", "archived", "disabled", "blockcredential"), _NO),
}
"""The headings under which directories export former staff, and the values of present staff.

Any other value leaves the row out, since an unknown word may well mean that its person has left.
"""

_EMAIL = re.compile(r"[^\s@<>,;]+@[^\s@<>,;]+")


@frozen
class Guest:
    name: str
    """That of the device."""
    full_name: str
    email: str
    group: str

    @property
    def label(self) -> str:
        return self.full_name or self.email

    @property
    def subject(self) -> str:
        """What identifies the person."""
        return self.email.lower() or self.full_name


@frozen
class LeftOut:
    """A row whose account is not active."""

    line: int
    person: str
    cell: str
    """What says so, such as `Status: Suspended`."""


@frozen
class GuestList:
    guests: list[Guest]
    ignored: list[str]
    """The titles above the header, and the headings that mean nothing."""
    left_out: list[LeftOut]


def read(text: str) -> GuestList:
    """Raises Invalid."""
    try:
        return _read(composed(text))
    except InvalidArgument as error:
        raise Invalid("list", error.message) from None


def _read(text: str) -> GuestList:
    table = spreadsheets.table(text, _as_header) or _single_column(text)
    guests: list[Guest] = []
    left_out: list[LeftOut] = []
    lines: dict[str, int] = {}
    for line, cells in table.rows:
        by_column = table.by_column(line, cells)
        if cell := _inactive_cell(table.headings, cells):
            person = full_name(by_column) or by_column.get("email", "")
            left_out.append(LeftOut(line, person, cell))
            continue
        guest = _guest(line, by_column)
        first = lines.setdefault(guest.subject.casefold(), line)
        if first != line:
            advice = "If these are two people, give each an address of their own"
            raise wrong_line(line, f"has {guest.subject}, as line {first} has. {advice}")
        guests.append(guest)
    if left_out and not guests:
        raise Invalid(
            "list",
            f"Nobody in this list is active: line {left_out[0].line} has “{left_out[0].cell}”. "
            "If that column means something else, delete it.",
        )
    if not 0 < len(guests) <= MAX_GUESTS:
        raise Invalid("list", f"Paste 1 to {MAX_GUESTS} people. This list has {len(guests)}.")
    unused = [each for each in table.unused if word(each) not in ACTIVE_VALUES]
    return GuestList(guests, table.titles + unused, left_out)


def _as_header(cells: list[str]) -> list[str] | None:
    columns = spreadsheets.meanings(cells, HEADINGS)
    words = [*map(word, cells)]
    for each in OTHER_EMAIL_HEADINGS:
        if each in words and "email" not in columns:
            columns[words.index(each)] = "email"
    return None if {*columns} <= {"", "group"} else columns


def _single_column(text: str) -> Table:
    rows = [*spreadsheets.tidy_rows(text, "\t")]
    for line, cells in rows:
        if any(cells[1:]) or {*cells[0]} & {*SEPARATORS}:
            raise wrong_line(line, "has several columns. Add a first row with Name, Email or Group")
    rows = [(line, ["", cells[0]] if "@" in cells[0] else cells) for line, cells in rows]
    return Table([], ["Name", "Email"], ["name", "email"], rows)


def _inactive_cell(headings: list[str], cells: list[str]) -> str:
    """Return the heading and the value that say that a row's account is not active, or ""."""
    for heading, value in zip(headings, cells, strict=False):
        active = ACTIVE_VALUES.get(word(heading))
        if active and value and value.casefold() not in active:
            return f"{heading}: {value[:MAX_OWNER_CHARACTERS]}"
    return ""


def _guest(line: int, cells: dict[str, str]) -> Guest:
    name = full_name(cells)
    email = cells.get("email", "")
    group = cells.get("group", "")
    if not (name + email).isprintable():
        raise wrong_line(line, "has a line break or a hidden character in a cell, or an open quote")
    if max(len(name), len(email)) > MAX_OWNER_CHARACTERS:
        raise wrong_line(line, f"has a cell of more than {MAX_OWNER_CHARACTERS} characters")
    if email and not _EMAIL.fullmatch(email):
        raise wrong_line(line, f"has “{email}”, which is not one plain email address")
    if group and not re.fullmatch(PEER_NAME, group):
        raise wrong_line(
            line, f"has the group “{group[:50]}”. Use up to 40 letters, digits and ._@-"
        )
    if not (device := as_name(email.lower() or name)):
        raise wrong_line(line, "has neither a name nor an email address")
    return Guest(device, name, email, group)
