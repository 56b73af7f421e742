"""The lasting warnings about committed entries that a node has lost, one in each line of a file.

The file is plain text for the operator, who ends the warnings by deleting it. Its existence alone
is a warning, so it has no format that could be corrupt or too new.
"""

import os
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import structlog

from nefia.api.remarks.node import LostEntries
from nefia.base.text import format_instant, printable
from nefia.raft.entries import Entry, Loss
from nefia.state.codec import Malformed, decode_batch
from nefia.storage import files

FILE_NAME = "lost-entries.txt"
MAX_LINES = 16
"""Further losses are only logged."""
MAX_LINE_CHARACTERS = 2048
MAX_ACTIONS = 5
"""A warning names this many kinds of lost changes, the most frequent first."""
RUNBOOK = "docs/operate/virtual-machines.md"

_log = structlog.get_logger("nefia.storage")


class LossFile:
    """The methods block and never raise. One thread calls them, and any may read `warnings`."""

    def __init__(self, data_dir: Path) -> None:
        self.warnings: tuple[LostEntries, ...] = ()
        self._path = data_dir / FILE_NAME
        self._unsaved: list[str] = []
        """The lines that the disk has not taken yet. The log must not fail because of them."""

    def add(self, text: str) -> None:
        _log.error("committed_entries_lost", what=text)
        if len(self.warnings) < MAX_LINES:
            self._unsaved.append(f"{format_instant(time.time_ns() // 1_000_000)}: {text}")
        self.refresh()

    def names(self, kept: Path) -> bool:
        """Return True if a warning refers to this copy, which must then stay."""
        return any(f"{kept.name} " in each.record for each in self.warnings)

    def refresh(self) -> None:
        """Save what is unsaved, and notice if the operator has deleted the file."""
        with suppress(OSError):
            if self._unsaved:
                self._save()
        lines = [*dict.fromkeys([*self._read(), *self._unsaved])]
        if not lines and os.path.lexists(self._path):
            lines = ["committed entries were lost; see committed_entries_lost in the daemon's log"]
        self.warnings = tuple(LostEntries(line, str(self._path)) for line in lines[:MAX_LINES])

    def _save(self) -> None:
        fd = files.open_end(self._path)
        try:
            files.sync_directory(self._path.parent)  # A full disk may still take an empty file.
            files.append(fd, os.fsencode("".join(f"{line}\n" for line in self._unsaved)))
            files.sync(fd)
        finally:
            os.close(fd)
        self._unsaved.clear()

    def _read(self) -> list[str]:
        with suppress(OSError), open(files.open_regular(self._path), "rb") as file:
            text = file.read(MAX_LINES * MAX_LINE_CHARACTERS).decode(errors="replace")
            return [printable(line, MAX_LINE_CHARACTERS) for line in text.splitlines() if line]
        return []


def describe(loss: Loss, entries: Iterable[Entry] = (), kept: Path | None = None) -> str:
    """Return the warning for a loss. `entries` are the first lost ones, and `kept` their copy."""
    first, last = loss.first, loss.last
    span = f"entries {first} to {last}" if first < last else f"entry {last}"
    if loss.follower:
        return (
            f"{loss.follower} has lost {span} of the log after acknowledging them: its virtual "
            "machine or data directory was probably reverted, or its disk loses writes. This node "
            f"had a copy and sent it again, but {loss.follower} may also have forgotten a vote. "
            f"Replace {loss.follower} as {RUNBOOK} says"
        )
    if actions := _actions(entries):
        span += f" ({actions})"
    copy = f"A copy is in {kept} on this node" if kept else "No copy could be kept"
    return (
        "acknowledged changes are lost: the cluster went on without at least the committed "
        f"{span}. Another node's virtual machine or data directory was probably reverted, or its "
        f"disk loses writes. {copy}. Replace the reverted node, and repeat or recover the changes, "
        f"as {RUNBOOK} says"
    )


def _actions(entries: Iterable[Entry]) -> str:
    counts: Counter[str] = Counter()
    for entry in entries:
        if isinstance(entry.payload, bytes):
            with suppress(Malformed):
                counts.update(each.command.action for each in decode_batch(entry.payload).changes)
        elif entry.payload is not None:
            counts["change of members"] += 1
    return ", ".join(f"{count} {action}" for action, count in counts.most_common(MAX_ACTIONS))
