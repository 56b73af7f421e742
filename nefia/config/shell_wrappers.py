"""Recognizes a shell that would stay between nefia and a worker, because it does not `exec`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

SHELLS = frozenset({"sh", "ash", "bash", "dash", "ksh", "zsh"})
MAX_SCRIPT_BYTES = 64 * 1024
"""Only so much of a script is read."""

_COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)
_EXEC = re.compile(r"\bexec\b(?!\s*\d*[<>])")
"""The `exec` of a program. `exec 2>&1` only redirects."""


def is_shell_without_exec(argv: Sequence[str], *, reads_scripts: bool = True) -> bool:
    """Return whether `argv` runs shell code that has no `exec`.

    With `reads_scripts` it may wait for a disk. The answer is False for a script that is not read.
    """
    code = _inline_code(argv) or (_script_code(argv) if reads_scripts else "")
    return bool(code) and not _EXEC.search(_COMMENT.sub("", code))


def _inline_code(argv: Sequence[str]) -> str:
    """Return the arguments of `sh -c CODE`, or "" for any other command."""
    has_option = any(re.fullmatch(r"-[a-zA-Z]*c[a-zA-Z]*", word) for word in argv[1:])
    return "\n".join(argv[1:]) if Path(argv[0]).name in SHELLS and has_option else ""


def _script_code(argv: Sequence[str]) -> str:
    """Return the shell script of `sh SCRIPT` or `SCRIPT`, or "" for any other command."""
    if Path(argv[0]).name not in SHELLS:
        script = _text_of(argv[0])
        interpreter = script.partition("\n")[0].removeprefix("#!").split()
        is_shell = script.startswith("#!") and any(Path(it).name in SHELLS for it in interpreter)
        return script if is_shell else ""
    operands = [word for word in argv[1:] if not word.startswith("-")]
    return _text_of(operands[0]) if operands else ""


def _text_of(file: str) -> str:
    path = Path(file)
    try:
        if not (path.is_absolute() and path.is_file()):
            return ""
        with path.open("rb") as script:
            return script.read(MAX_SCRIPT_BYTES).decode(errors="replace")
    except OSError:
        return ""
