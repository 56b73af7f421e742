"""Finds the cause of a failure in the output of an external program, and masks secrets in it.

Status, history and error messages have room for one line. The cause is rarely the first line of the
output, which is a banner or a trace, and often not the last, which reports the clean-up.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

MAX_OUTPUT_BYTES = 4096
"""How much of the end of a command's output is kept."""
MAX_CAUSE_CHARACTERS = 400
SEARCHED_LINES = 20
"""An error that is followed by more lines than this did not end the program."""
MAX_ERROR_LINES = 3
"""The most consecutive error lines that are shown. The first is usually the most specific."""
MASKED = "***"
MIN_SECRET_CHARACTERS = 4
"""A shorter value, such as 1 or yes, is no secret, and masking it would garble every message."""
FRAGMENT_CHARACTERS = 8
"""This many consecutive characters of a secret are masked wherever they appear."""

_RESTS = range(MIN_SECRET_CHARACTERS, FRAGMENT_CHARACTERS)
"""The lengths of a secret's beginning or end that are masked where the output was cut."""
_CUT = re.compile(r" ?\.{3,}")
_TRACE = re.compile(r"(\[#\]|\++) ")
"""The prefix with which wg-quick and `sh -x` print a command before they run it."""
_ERROR = re.compile(
    r"error|fail|fatal|emerg|panic|exception|cannot|can't|could not|unable|denied|refused|invalid"
    r"|unknown|unrecogni[sz]ed|no such|not (found|permitted|supported|known)|in use|exists"
    r"|read-only|timed out",
    re.IGNORECASE,
)


def cause_of_failure(output: str | bytes | bytearray) -> str:
    """Return one short line that says why a program failed, or "" if it printed nothing.

    The result has the last error lines, then the traced command that printed them, if there is one.
    It ends with the program's last line, since that may be a cause that does not look like one.
    """
    text = output if isinstance(output, str) else output.decode(errors="replace")
    lines = [line for line in text.splitlines() if line.strip()][-SEARCHED_LINES:]
    messages = [number for number, line in enumerate(lines) if not _TRACE.match(line)]
    if not messages:
        return _shortened(lines[-1]) if lines else ""
    # Indented lines are the frames of a stack trace.
    errors = [n for n in messages if _ERROR.search(lines[n]) and not lines[n][0].isspace()]
    first = last = (errors or messages)[-1]
    while first - 1 in errors and last - first + 1 < MAX_ERROR_LINES:
        first -= 1
    cause = "; ".join(lines[first : last + 1])
    if first > 0 and (trace := _TRACE.match(lines[first - 1])):
        cause += f" (from: {lines[first - 1][trace.end() :]})"
    if messages[-1] > last:
        cause += f"; {lines[messages[-1]]}"
    return _shortened(cause)


def _shortened(text: str) -> str:
    """Cut between words, so that a caller that hides keys still recognizes each of them."""
    text = " ".join(text.split())
    if len(text) <= MAX_CAUSE_CHARACTERS:
        return text
    return text[: MAX_CAUSE_CHARACTERS - len(" ...")].rsplit(" ", 1)[0] + " ..."


class Mask:
    """Masks the values of a service's `env` in what its commands have printed.

    Output is cut, by nefia and by the programs themselves, so parts of a value are masked too. A
    value that a program has encoded, for example in base64, is not recognized.
    """

    def __init__(self, env: Iterable[tuple[str, str]]) -> None:
        # `cause_of_failure` picks single lines, and collapses white space.
        lines = {line.strip() for _, value in env for line in value.splitlines()}
        lines |= {" ".join(line.split()) for line in lines}
        self._secrets = {line for line in lines if len(line) >= MIN_SECRET_CHARACTERS}
        self._parts = {
            secret[first : first + FRAGMENT_CHARACTERS]
            for secret in self._secrets
            for first in range(max(len(secret) - FRAGMENT_CHARACTERS, 0) + 1)
        }
        """The short secrets, and all fragments of the others."""
        self._sizes = {len(part) for part in self._parts}
        self._heads = {secret[:size] for secret in self._secrets for size in _RESTS}
        self._tails = {secret[-size:] for secret in self._secrets for size in _RESTS}

    def output(self, output: str | bytes | bytearray) -> str:
        """Return a program's output, or any part of it, without the values.

        The time that this takes depends only on the output's length.
        """
        text = output if isinstance(output, str) else output.decode(errors="replace")
        pieces: list[str] = []
        shown_from = 0
        for first, end in sorted(self._spans(text)) if self._secrets else ():
            if first > shown_from or not pieces:
                pieces += [text[shown_from:first], MASKED]
            shown_from = max(shown_from, end)
        return "".join(pieces) + text[shown_from:]

    def command(self, text: str) -> str:
        """Return a command line, or an error that quotes one, without whole values.

        Parts stay, since a program's path often shares one with a variable such as PATH.
        """
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, MASKED)
        return text

    def _spans(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each stretch of `text` to mask. They may overlap."""
        for size in self._sizes:
            for first in range(len(text) - size + 1):
                if text[first : first + size] in self._parts:
                    yield first, first + size
        # A cut may have left less than a fragment, and may have split a character.
        first = len(text) - len(text.lstrip("\ufffd"))
        ends = [len(text.rstrip("\ufffd").rstrip()), *(cut.start() for cut in _CUT.finditer(text))]
        for size in _RESTS:
            if text[first : first + size] in self._tails:
                yield first, first + size
            for end in ends:
                if end >= size and text[end - size : end] in self._heads:
                    yield end - size, end
