"""Reads the lists that people save from a spreadsheet, and keeps a spreadsheet from running a
user's text as a formula."""

import csv
import re
from collections.abc import Iterator
from typing import BinaryIO

from nefia.base.encodings import NotText, decode_text
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.text import format_size

MAX_LIST_BYTES = 32 << 20
MAX_LIST_LINES = 500_000
"""Each line takes memory, however short it is."""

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


def escape(text: str) -> str:
    """Put an apostrophe wherever a formula could begin."""
    return re.sub(f"{_CELL_START}{_FORMULA}", "'", text)


def unescape(text: str) -> str:
    return re.sub(f"{_CELL_START}'{_FORMULA}", "", text)
