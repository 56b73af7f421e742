"""Keeps a spreadsheet from running a user's text as a formula."""

from __future__ import annotations

import re

_CELL_START = r"(?:^|(?<=[;,|\t\r\n]))"
"""The places at which a spreadsheet may begin a cell. In many countries it splits a line at
semicolons, and then ignores the quotes around a cell."""
_FORMULA = r"""(?=[\s"']*[=+@-])"""
"""A formula that has an apostrophe already gets another, so that `unescape` is exact."""


def escape(text: str) -> str:
    """Put an apostrophe wherever a formula could begin."""
    return re.sub(f"{_CELL_START}{_FORMULA}", "'", text)


def unescape(text: str) -> str:
    return re.sub(f"{_CELL_START}'{_FORMULA}", "", text)
