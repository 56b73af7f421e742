"""Splits a command's output into whole lines, however its writes have cut it."""

from collections.abc import Callable
from typing import TypeAlias

Masking: TypeAlias = Callable[[str], str]
"""Returns a line without secrets: `Mask.line` for a whole line, `Mask.output` for a cut one."""

MAX_LINE_BYTES = 16 * 1024
"""Of a longer line, the rest is counted and dropped."""

_LINE_ENDS = (b"\n", b"\r")
_MAX_CONTINUATION_BYTES = 3


class LineSplitter:
    """The unfinished line of one pipe.

    That line is held until it ends, or until the pipe is closed, as journald does. If it were given
    up after a pause, a secret that the pause has split could not be masked. A carriage return ends
    a line too, since a progress bar prints no line feed for hours.
    """

    def __init__(self) -> None:
        self._unfinished = b""
        """Its beginning, with one byte more than a line may have."""
        self._size = 0
        """Its length so far, including what was dropped."""
        self._is_after_return = False

    def feed(self, data: bytes) -> list[bytes]:
        """Return the lines that `data` completes, without their ends."""
        if self._is_after_return:
            data = data.removeprefix(b"\n")
        self._is_after_return = data.endswith(b"\r")
        lines = data.splitlines()
        rest = lines.pop() if data and not data.endswith(_LINE_ENDS) else b""
        if lines:
            self._add(lines[0])
            others = (it if len(it) <= MAX_LINE_BYTES else _cut(it, len(it)) for it in lines[1:])
            lines = [self._take(), *others]
        self._add(rest)
        return lines

    def close(self) -> list[bytes]:
        """Return the unfinished line, if there is one."""
        return [self._take()] if self._size else []

    def _add(self, data: bytes) -> None:
        self._unfinished = (self._unfinished + data)[: MAX_LINE_BYTES + 1]
        self._size += len(data)

    def _take(self) -> bytes:
        line = self._unfinished
        if self._size > MAX_LINE_BYTES:
            line = _cut(line, self._size)
        self._unfinished = b""
        self._size = 0
        return line


def _cut(line: bytes, size: int) -> bytes:
    """Shorten a line between two characters. The ellipsis tells `Mask` where the cut is."""
    end = MAX_LINE_BYTES
    while end > MAX_LINE_BYTES - _MAX_CONTINUATION_BYTES and _continues_a_character(line[end]):
        end -= 1
    return b"%s... [%d more bytes]" % (line[:end], size - end)


def _continues_a_character(byte: int) -> bool:
    return byte & 0b1100_0000 == 0b1000_0000
