"""Reads what a systemd unit has printed, from this machine's journal."""

import math
import re
from typing import NamedTuple

import msgspec

from nefia.base.execute import execute
from nefia.base.mask import Mask
from nefia.base.text import without_controls

TOO_LONG = "[a line of more than 4 KiB, which journalctl --all shows]"
JOURNALCTL = ("journalctl", "--quiet", "--namespace=*")
"""A unit with LogNamespace= prints into a journal of its own, but systemd speaks of it in the usual
one."""
CURSOR = re.compile(r"[0-9a-z=;]*")
"""The form of the journal's cursors. One comes back from a client, and goes into a command line."""


class _Record(msgspec.Struct):
    """An entry of `journalctl --output=json`."""

    cursor: str = msgspec.field(name="__CURSOR")
    microseconds: str = msgspec.field(name="__REALTIME_TIMESTAMP")
    message: str | list[object] | None = msgspec.field(name="MESSAGE", default="")
    """Text with control characters comes as a list of bytes, and a long one as null."""
    namespace: str = msgspec.field(name="_NAMESPACE", default="")


class JournalLine(NamedTuple):
    time: float
    text: str
    namespace: str = ""
    """The LogNamespace= under which it was printed."""


async def read_journal(unit: str, after: str, count: int) -> str:
    """Return the last `count` records of a unit, or the first from a cursor on. Raises OSError.

    They include what systemd says about the unit, such as how its main process has ended.
    """
    command = [*JOURNALCTL, "--output=json", "--output-fields=MESSAGE,_NAMESPACE", f"--unit={unit}"]
    if after and CURSOR.fullmatch(after):
        # Before systemd 255, --after-cursor skips a record even if the cursor's own is vacuumed.
        command += [f"--cursor={after}", f"--lines={count + 1}"]
    else:
        command.append(f"--lines={count}")
    return await execute(command)


def lines_of(records: str, mask: Mask, after: str = "") -> tuple[list[JournalLine], str]:
    """Return the masked lines of `read_journal`, and the last cursor or "". It may take long."""
    lines: list[JournalLine] = []
    cursor = ""
    time = -math.inf
    for record in msgspec.json.Decoder(_Record).decode_lines(records):
        cursor = record.cursor
        if cursor == after:
            continue
        # The clock may have been set back, and the lines must stay in their order.
        time = max(time, int(record.microseconds) / 1e6)
        texts = _text_of(record).splitlines() or [""]
        shown = (without_controls(mask.line(text)) for text in texts)
        lines += [JournalLine(time, text, record.namespace) for text in shown]
    return lines, cursor


def _text_of(record: _Record) -> str:
    if record.message is None:
        return TOO_LONG
    if isinstance(record.message, str):
        return record.message
    return bytes(each for each in record.message if isinstance(each, int)).decode(errors="replace")
