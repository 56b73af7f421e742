"""Reads a list of people, as it is pasted from a spreadsheet or from a CSV file.

Only a header says what a column is. Without one, each line is one name or one email address.
"""

import re
from collections.abc import Iterator

from attrs import frozen

from nefia.api.hub.guests import MAX_GUESTS
from nefia.api.hub.tunnels import MAX_OWNER_CHARACTERS
from nefia.base import spreadsheets
from nefia.base.text import PEER_NAME
from nefia.config.tunnel.peer_names import as_name, composed
from nefia.portal.words import Invalid

SEPARATORS = "\t;,|"
HEADINGS = {
    "name": ("name", "fullname", "displayname", "person"),
    "first": ("firstname", "givenname"),
    "last": ("lastname", "surname", "familyname"),
    "email": ("email", "emailaddress", "mail"),
    "group": ("group",),
}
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
_INVISIBLE = re.compile("[\ufeff\u200b\u200e\u200f\u202a-\u202e]")


@frozen
class Guest:
    name: str
    """That of the device. It also identifies the person."""
    full_name: str
    email: str
    group: str

    @property
    def label(self) -> str:
        return self.full_name or self.email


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
    titles, headings, rows = _table(_INVISIBLE.sub("", composed(text)))
    columns = _columns(headings)
    guests: list[Guest] = []
    left_out: list[LeftOut] = []
    lines: dict[str, int] = {}
    for line, cells in rows:
        if any(cells[len(columns) :]):
            raise _wrong(line, "has more cells than the header")
        by_column = dict(zip(columns, cells, strict=False))
        if cell := _inactive_cell(headings, cells):
            person = _full_name(by_column) or by_column.get("email", "")
            left_out.append(LeftOut(line, person, cell))
            continue
        guest = _guest(line, by_column)
        first = lines.setdefault(guest.name.casefold(), line)
        if first != line:
            raise _wrong(line, f"gives the same device name as line {first}: {guest.name}")
        guests.append(guest)
    if left_out and not guests:
        raise Invalid(
            "list",
            f"Nobody in this list is active: line {left_out[0].line} has “{left_out[0].cell}”. "
            "If that column means something else, delete it.",
        )
    if not 0 < len(guests) <= MAX_GUESTS:
        raise Invalid("list", f"Paste 1 to {MAX_GUESTS} people. This list has {len(guests)}.")
    unused = [
        heading
        for heading, column in zip(headings, columns, strict=True)
        if heading and not column and _word(heading) not in ACTIVE_VALUES
    ]
    return GuestList(guests, titles + unused, left_out)


def _table(text: str) -> tuple[list[str], list[str], list[tuple[int, list[str]]]]:
    """Return the titles above the header, its headings, and the rows with their line numbers."""
    for separator in [each for each in SEPARATORS if each in text] + ["\t"]:
        rows = [*_rows(text, separator)]
        for at, (line, cells) in enumerate(rows):
            columns = _columns(cells)
            if {*columns} <= {"", "group"}:
                continue
            if len(cells) == 1 and separator != "\t":
                break  # Below a single heading, a comma is part of a name.
            if any(columns.count(each) > 1 for each in HEADINGS):
                raise _wrong(line, "has two headings that mean the same")
            titles = [" ".join(above).strip() for _, above in rows[:at]]
            return titles, cells, [row for row in rows[at + 1 :] if row[1] != cells]
    rows = [*_rows(text, "\t")]
    for line, cells in rows:
        if any(cells[1:]) or {*cells[0]} & {*SEPARATORS}:
            raise _wrong(line, "has several columns. Add a first row with Name, Email or Group")
    rows = [(line, ["", cells[0]] if "@" in cells[0] else cells) for line, cells in rows]
    return [], ["Name", "Email"], rows


def _rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    for line, cells in spreadsheets.rows(text, separator):
        yield line, [re.sub(r"[^\S\n]+", " ", each) for each in cells]


def _word(heading: str) -> str:
    """Google Workspace ends some headings with a remark, such as "[Required]"."""
    return re.sub(r"\[[^\[\]]*\]$|[\s_:*-]", "", heading.casefold())


def _columns(headings: list[str]) -> list[str]:
    """Return for each heading its key in `HEADINGS`, or "" if it has none."""
    meanings = {word: column for column, words in HEADINGS.items() for word in words}
    words = [_word(each) for each in headings]
    columns = [meanings.get(word, "") for word in words]
    for word in OTHER_EMAIL_HEADINGS:
        if word in words and "email" not in columns:
            columns[words.index(word)] = "email"
    return columns


def _inactive_cell(headings: list[str], cells: list[str]) -> str:
    """Return the heading and the value that say that a row's account is not active, or ""."""
    for heading, value in zip(headings, cells, strict=False):
        active = ACTIVE_VALUES.get(_word(heading))
        if active and value and value.casefold() not in active:
            return f"{heading}: {value[:MAX_OWNER_CHARACTERS]}"
    return ""


def _full_name(cells: dict[str, str]) -> str:
    """Beside a first name or a surname, "Name" is either the other half or the full name."""
    name = cells.get("name", "")
    first = cells.get("first", "")
    last = cells.get("last", "")
    words = set(name.replace(",", " ").casefold().split())
    if name and words >= set(f"{first} {last}".casefold().split()):
        return name
    if last and not first:
        return f"{name} {last}".strip()
    return f"{first} {last or name}".strip()


def _guest(line: int, cells: dict[str, str]) -> Guest:
    name = _full_name(cells)
    email = cells.get("email", "")
    group = cells.get("group", "")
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
