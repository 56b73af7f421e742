"""Reads the lists that people save from a spreadsheet, and keeps a spreadsheet from running a
user's text as a formula."""

import csv
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import BinaryIO, NamedTuple

from nefia.base.encodings import NotText, decode_text
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.text import format_size

MAX_LIST_BYTES = 32 << 20
MAX_LIST_LINES = 500_000
"""Each line takes memory, however short it is."""
SEPARATORS = "\t;,|"
PERSON_HEADINGS = {
    "name": ("name", "fullname", "displayname"),
    "first": ("firstname", "givenname"),
    "last": ("lastname", "surname", "familyname"),
    "email": ("email", "emailaddress", "mail"),
}
"""The headings of the columns that say who somebody is, as `word` returns them."""
QUOTE_COMMAS = 'Put a name like "Surname, Name" in quotes'

_INVISIBLE = re.compile("[\ufeff\u200b\u200e\u200f\u202a-\u202e]")
_LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_CELL_START = r"(?:^|(?<=[;,|\t\r\n]))"
"""The places at which a spreadsheet may begin a cell. In many countries it splits a line at
semicolons, and then ignores the quotes around a cell."""
_FORMULA = r"""(?=[\s"']*[=+@-])"""
"""A formula that has an apostrophe already gets another, so that `unescape` is exact."""


def read_list(file: BinaryIO) -> str:
    """Return the text of a list. Raises InvalidArgument and TooLarge."""
    content = file.read(MAX_LIST_BYTES + 1)
    if len(content) > MAX_LIST_BYTES:
        raise TooLarge(f"the list is larger than {format_size(MAX_LIST_BYTES)}", hint="split it")
    try:
        return decode_text(content)
    except NotText:
        raise InvalidArgument("the list is not in UTF-8", hint="save it as CSV UTF-8") from None


def lines(text: str) -> Iterator[str]:
    """Yield the lines one by one, each with a plain line feed. Raises TooLarge."""
    for number, line in enumerate(_LINE.finditer(text), 1):
        if number > MAX_LIST_LINES:
            raise TooLarge(f"the list has more than {MAX_LIST_LINES} lines", hint="split it")
        yield line[0].rstrip("\r\n") + "\n"


def rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the stripped cells of each row that is not empty, with the number of its first line.

    Raises InvalidArgument and TooLarge.
    """
    reader = csv.reader(_bounded(lines(text)), delimiter=separator, skipinitialspace=True)
    line = 1
    try:
        for row in reader:
            if any(cells := [each.strip() for each in row]):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise InvalidArgument(f"line {line} of the list cannot be read: {error}") from None


def _bounded(lines: Iterator[str]) -> Iterator[str]:
    """One line of millions of separators would become as many cells."""
    for line in lines:
        if len(line) > csv.field_size_limit():
            raise csv.Error("it is too long")
        yield line


def tidy_rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Like `rows`, without the invisible marks and the odd spaces that pasted cells have."""
    for line, cells in rows(_INVISIBLE.sub("", text), separator):
        yield line, [re.sub(r"[^\S\n]+", " ", each) for each in cells]


class Table(NamedTuple):
    titles: list[str]
    """The lines above the header."""
    headings: list[str]
    columns: list[str]
    """What each heading means, or "" if it means nothing."""
    rows: list[tuple[int, list[str]]]
    """The cells of each row below the header, with the number of its line."""

    @property
    def unused(self) -> list[str]:
        """The headings that mean nothing."""
        pairs = zip(self.headings, self.columns, strict=True)
        return [heading for heading, column in pairs if heading and not column]

    def by_column(self, line: int, cells: list[str]) -> dict[str, str]:
        """Return the cells of a row by their meaning. Raises InvalidArgument."""
        if any(cells[len(self.columns) :]):
            raise wrong_line(line, f"has more cells than the header. {QUOTE_COMMAS}")
        return {column: cell for column, cell in zip(self.columns, cells, strict=False) if column}


def table(text: str, as_header: Callable[[list[str]], list[str] | None]) -> Table | None:
    """Read a list by its headings, or return None if it has no header.

    `as_header` returns what each cell of a row means as a heading, or None if the row is no header.
    Raises InvalidArgument and TooLarge.
    """
    for separator in [each for each in SEPARATORS if each in text] + ["\t"]:
        found = [*tidy_rows(text, separator)]
        for at, (line, cells) in enumerate(found):
            columns = as_header(cells)
            if columns is None:
                continue
            if len(cells) == 1 and separator != "\t":
                break  # Below a single heading, a comma is part of a name.
            if any(columns.count(each) > 1 for each in columns if each):
                raise wrong_line(line, "has two headings that mean the same")
            titles = [" ".join(above).strip() for _, above in found[:at]]
            below = [row for row in found[at + 1 :] if row[1] != cells]
            return Table(titles, cells, columns, below)
    return None


def word(heading: str) -> str:
    """Return a heading in lower case, without signs and without a remark such as "[Required]"."""
    return re.sub(r"\[[^\[\]]*\]$|[\s_:*-]", "", heading.casefold())


def meanings(cells: list[str], headings: Mapping[str, Sequence[str]]) -> list[str]:
    """Return for each cell the key under which `headings` lists it, or ""."""
    by_word = {each: column for column, words in headings.items() for each in words}
    return [by_word.get(word(each), "") for each in cells]


def full_name(cells: Mapping[str, str]) -> str:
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


def wrong_line(line: int, what: str) -> InvalidArgument:
    return InvalidArgument(f"Line {line} {what}.")


def escape(text: str) -> str:
    """Put an apostrophe wherever a formula could begin."""
    return re.sub(f"{_CELL_START}{_FORMULA}", "'", text)


def unescape(text: str) -> str:
    return re.sub(f"{_CELL_START}'{_FORMULA}", "", text)
