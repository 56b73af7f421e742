"""Finds the line and the cause of a syntax error in nefia.yaml.

If a quote is not closed in line 3, the YAML parser may complain about line 9, in the terms of its
grammar. So the text is split into *entries*: a line, together with the lines that continue its
value. Each entry up to the parser's line is examined on its own, and the first faulty entry is
explained. No message quotes a value, since a value may be a secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress

from attrs import frozen
from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError, YAMLError

from nefia.base.encodings import TYPOGRAPHIC_QUOTES, invisible_character
from nefia.base.text import printable

_LINE_END = re.compile(r"\r\n?|\n")
_QUOTED = r"""(?:"(?:[^"\\]|\\.)*"|'(?:[^']|'')*')"""
_LINE = re.compile(
    rf"""(?P<dashes> *(?:-(?: +|$))*)(?:(?P<key>{_QUOTED}|[^\[{{"'#][^#]*?):(?:[ \t]+|$))?"""
    r"(?:[&!]\S*(?: +|$))*(?P<value>.*)"
)
"""Splits a line into its indentation with any dashes, its key, and its value without anchors or
tags.
"""
_STRING = rf"(?<![\w\"'\\]){_QUOTED}"
_STRING_OR_COMMENT = re.compile(rf"({_STRING})|[ \t]+#.*")
_FOREIGN_LINES = {
    r"//|/\*|;|<!--": "only # begins a comment; use # instead",
    "<{7}|={7}( |$)|>{7}": "this is the mark of a merge conflict; resolve it",
    "```|~~~": "this is the fence of a Markdown block; remove it",
    r"(?:[-=*_] ?){4}": "this is a ruler; begin it with #",
    r"[-\u2010-\u2015\u2022\u2212*] ?\w+:": "begin an item of a list with a hyphen and a space",
}
"""For each beginning of a line that comes from another format than YAML, the explanation."""
_LINES_WITHOUT_KEY = {
    r"[\w.-]+\uff1a": "the key ends in a full-width colon; type a plain one and a space",
    r"[\w.-]+:": "a space is missing after the colon",
    r"[\w.-]+ *=": "write `key: value` instead of `key = value`",
    r"\[[\w.-]+\]$": "write `section:` instead of `[section]`, and indent its keys",
    "": "the line has no colon; write `key: value`, or begin a comment with #",
}
_IN_QUOTES = "put the whole value in quotes"


@frozen
class _Line:
    number: int
    text: str
    column: int
    """Where the line begins after its indentation and the dashes of lists."""
    key: str
    value: str

    @property
    def indentation(self) -> int:
        return len(self.text) - len(self.text.lstrip(" "))

    @property
    def is_item(self) -> bool:
        return self.column > self.indentation


def _without_comment(text: str) -> str:
    """A comment may hold any bracket, quote or colon, and causes no error."""
    return _STRING_OR_COMMENT.sub(lambda found: found[1] or "", text).rstrip(" ")


def explain(text: str, error: MarkedYAMLError) -> tuple[int, str]:
    """Return the number of the line to change, and the cause with its remedy."""
    before = text[: error.problem_mark.index] if error.problem_mark else ""
    last = len(_LINE_END.findall(before)) + 1
    lines = [*_lines(text)]
    problem = error.problem or ""
    if problem.startswith("found undefined alias"):
        return last, f"a value that begins with * must name an earlier &anchor; {_IN_QUOTES}"
    if "found another document" in problem:
        return last, "a second document begins here; remove the --- or ... that ends the first"
    for entry in _entries(lines):
        if entry[0].number > last:
            break
        if found := _fault_of(entry, last):
            return found
    above = [line for line in lines if line.number <= last]
    if len(above) > 1 and re.search("<block end>|<document start>", problem):
        return above[-1].number, _why_misaligned(above[-1], above[:-1])
    return last, f"{printable(problem)}; check the quotes, brackets and indentation up to this line"


def _lines(text: str) -> Iterator[_Line]:
    for number, line in enumerate(_LINE_END.split(text), 1):
        if not re.match(r" *(#|$)|(---|\.\.\.)( |$)|%", line):
            parts = _LINE.fullmatch(line)
            assert parts, "every part is optional"
            value = "" if parts["value"].startswith("#") else parts["value"]
            yield _Line(number, line, parts.end("dashes"), parts["key"] or "", value)


def _entries(lines: list[_Line]) -> Iterator[list[_Line]]:
    """Yield each line together with those that YAML takes for the rest of its value."""
    entry: list[_Line] = []
    for line in lines:
        if entry and not _continues(entry, line):
            yield entry
            entry = []
        entry.append(line)
    if entry:
        yield entry


def _continues(entry: list[_Line], line: _Line) -> bool:
    first = entry[0]
    is_below = line.indentation > (first.column if first.key else first.indentation)
    if first.value or len(entry) > 1:
        is_json = not (first.key or first.is_item) and first.value.startswith("{")
        goes_on = _without_comment(entry[-1].text).endswith(("[", "{", ","))
        is_open = first.value.startswith(("[", "{")) and goes_on
        return is_below or is_json or is_open or line.text.lstrip().startswith(("]", "}"))
    return is_below and not (line.key or line.is_item)  # A value may begin on the next line.


def _fault_of(entry: list[_Line], last: int) -> tuple[int, str] | None:
    """Return what is wrong with an entry. The parser has not read beyond the line `last`."""
    first = entry[0]
    is_stray = not (first.key or first.is_item or first.value.startswith("{"))
    if why := _why_foreign(first, _without_comment(first.value) if is_stray else first.key):
        return first.number, why
    if is_stray:
        return first.number, _why_no_key(first)
    if (problem := _problem_of(entry)) is None:
        return None
    start = next((line for line in entry if line.value), first)
    if start.value.startswith(("[", "{", '"', "'")):
        texts = [start.value, *(it.text for it in entry if it.number > start.number)]
        return start.number, _why_enclosed(" ".join(map(_without_comment, texts)), problem)
    entry = [line for line in entry if line.number <= last]
    if not start.value or _problem_of(entry) is None:
        return None
    keyed = next((line for line in entry[1:] if line.key or line.is_item), None)
    if keyed and not start.key and start.value[0] not in "|>":
        return start.number, _why_foreign(start, start.value) or _why_no_key(start)
    if keyed and _problem_of([first]) is None:
        return keyed.number, _why_foreign(keyed, keyed.key) or (
            f"this line is indented below line {first.number}, which already has a value; align "
            "the two, or remove that value"
        )
    if tabbed := next((line for line in entry if "\t" in line.text.partition(" #")[0]), None):
        return tabbed.number, "the line has a tab; use spaces"
    if re.search(r":( |$)", _without_comment(start.value)):
        return (
            start.number,
            f"the value has a colon that YAML reads as the end of a key; {_IN_QUOTES}",
        )
    if start.value[0] in "@`%|>-?,]}*":
        return start.number, f"the value begins with {start.value[0]}; {_IN_QUOTES}"
    return None


def _problem_of(entry: list[_Line]) -> str | None:
    """Return the parser's objection to an entry on its own, if it has one."""
    with suppress(ValueError, RecursionError):
        try:
            for _ in YAML(typ="rt", pure=True).parse("\n".join(line.text for line in entry)):
                pass
        except YAMLError as error:
            return str(getattr(error, "problem", ""))
    return None


def _why_foreign(line: _Line, words: str) -> str | None:
    """Explain a line that is not YAML at all. `words` is its key, or its text if it has none."""
    if words.startswith("\t"):
        return "the line is indented with a tab; use spaces"
    if stray := invisible_character(words.replace("\t", "")):
        return f"the line has {stray}; retype it"
    start = "" if line.is_item else line.text.lstrip()
    return next((why for form, why in _FOREIGN_LINES.items() if re.match(form, start)), None)


def _why_no_key(line: _Line) -> str:
    value = _without_comment(line.value)
    return next(why for form, why in _LINES_WITHOUT_KEY.items() if re.match(form, value))


def _why_enclosed(value: str, problem: str) -> str:
    """Explain a value that begins with a quote or a bracket."""
    if "escape" in problem:
        return "a backslash in double quotes begins an escape; use single quotes, or write \\\\"
    # Blank out complete strings. A quote that remains has no partner.
    bare = re.sub(_STRING, "_", value)
    if re.search(r"""(?<![\w"'])["']""", bare):
        is_typographic = any(quote in bare for quote in TYPOGRAPHIC_QUOTES)
        remedy = "replace the typographic quote by a plain one" if is_typographic else "close it"
        return f"a quote is not closed; {remedy}"
    if stray := invisible_character(bare):
        return f"the line has {stray}; retype it"
    if value[0] in "\"'":
        return "text follows the closing quote; put the whole value in the other kind of quotes"
    for opening, closing in ("[]", "{}"):
        if surplus := bare.count(opening) - bare.count(closing):
            has, lacks = (opening, closing) if surplus > 0 else (closing, opening)
            return f"a {has} lacks its {lacks}; add that, or put text with brackets in quotes"
    if not bare.rstrip("_ ").endswith(("]", "}")):
        return f"text follows the closing bracket; {_IN_QUOTES}"
    return "a comma is missing between the brackets, or an item there needs quotes"


def _why_misaligned(line: _Line, above: list[_Line]) -> str:
    """Explain a wrong indentation by the earlier line whose indentation is closest."""

    def distance(other: _Line) -> tuple[bool, int]:
        column = other.indentation if line.is_item else other.column
        return line.is_item and not other.is_item, abs(column - line.indentation)

    other = min(reversed(above), key=distance)
    column = other.indentation if line.is_item else other.column
    if column == line.indentation:
        return 'keys and items of a list are mixed here; indent this line, or add or remove "- "'
    return (
        f"this line is indented by {line.indentation}, and line {other.number} begins at {column}; "
        "align the keys of a section, and the hyphens of a list"
    )
