"""Finds the cause of a failure in the output of an external program.

Status, history and error messages have room for one line. The cause is rarely the first line of the
output, which is a banner or a trace, and often not the last, which reports the clean-up.
"""

import re

MAX_OUTPUT_BYTES = 4096
"""How much of the end of a command's output is kept."""
MAX_CAUSE_CHARACTERS = 400
SEARCHED_LINES = 20
"""An error that is followed by more lines than this, besides indented ones, did not end the
program."""
MAX_ERROR_LINES = 3
"""The most consecutive error lines that are shown. The first is usually the most specific."""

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
    lines = [line for line in text.splitlines() if line.strip()]
    unindented = [number for number, line in enumerate(lines) if not line[0].isspace()]
    if len(unindented) > SEARCHED_LINES:
        lines = lines[unindented[-SEARCHED_LINES] :]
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
