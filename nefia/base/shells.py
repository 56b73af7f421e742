"""Facts about Unix shells, and about the code that they run."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import PurePath

SHELLS = frozenset({"sh", "ash", "bash", "busybox", "dash", "ksh", "zsh"})
"""The names of their programs."""
SIGNAL_EXIT_BASE = 128
"""A shell reports a process that a signal has ended as this plus the signal's number."""

_LOOP = re.compile(
    r"""
    (^ | [;&)}\]] | \b(fi|esac)) \s* done\b
    | (^ | [;&|({] | \b(then|else)\s) \s* (\. | source | eval) [ \t]+  # It runs unseen code,
      (?! [ \t] | \S*bin/activate\b)  # unless that is the script of a Python environment.
    """,
    re.MULTILINE | re.VERBOSE,
)


def inline_code(argv: Sequence[str]) -> str:
    """Return the code of `sh -c CODE`, or "" for any other command.

    systemd shows a unit's arguments without their quotes, so the code may be several words.
    """
    options, operands = split_arguments(argv)
    has_code = any(re.fullmatch(r"-[a-zA-Z]*c[a-zA-Z]*", each) for each in options)
    return " ".join(operands) if has_code else ""


def split_arguments(argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Return a shell's options and its operands. Both are empty if the command is no shell."""
    if not argv or PurePath(argv[0]).name not in SHELLS:
        return (), ()
    for index, (previous, word) in enumerate(pairwise(argv), start=1):
        is_value = re.fullmatch(r"[-+][a-zA-Z]*[oO]", previous)  # As in `-euo pipefail`.
        if not (word.startswith(("-", "+")) or is_value or word in SHELLS):  # As in `busybox sh`.
            return argv[1:index], argv[index:]
    return argv[1:], ()


def may_loop(code: str) -> bool:
    """Return whether shell code has a loop, or reads further code that may have one."""
    return bool(_LOOP.search(code))
