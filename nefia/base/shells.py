"""Facts about Unix shells, and about the code that they run."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePath

SHELLS = frozenset({"sh", "ash", "bash", "busybox", "dash", "ksh", "zsh"})
"""The names of their programs."""
SIGNAL_EXIT_BASE = 128
"""A shell reports a process that a signal has ended as this plus the signal's number."""

_END_OF_LOOP = re.compile(r"(^|[;&)}])\s*done\b", re.MULTILINE)


def inline_code(argv: Sequence[str]) -> str:
    """Return the code of `sh -c CODE`, or "" for any other command.

    systemd shows a unit's arguments without their quotes, so the code may be several words.
    """
    if argv and PurePath(argv[0]).name in SHELLS:
        for index, word in enumerate(argv):
            if re.fullmatch(r"-[a-zA-Z]*c[a-zA-Z]*", word):
                return " ".join(argv[index + 1 :])
    return ""


def has_loop(code: str) -> bool:
    return bool(_END_OF_LOOP.search(code))
