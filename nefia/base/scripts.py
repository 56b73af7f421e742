"""Explains why the kernel refuses to execute a script. Its own errors mislead.

For a first line that ends as on Windows, it says "No such file or directory" of a file that exists.
"""

import os
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from contextlib import suppress
from pathlib import Path

from nefia.base.search_path import SearchPath

FIRST_LINE_BYTES = 256
"""As much as the kernel reads: BINPRM_BUF_SIZE."""


def head_of(path: Path, max_bytes: int) -> bytes:
    """Return the start of a regular file, or nothing if it cannot be read."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(max_bytes)
    return b""


def why_not_startable(program: str, search: SearchPath) -> str:
    """Return the fault of a program that exists, and its remedy, or "" if none shows. Blocks."""
    if not (found := search.find(program)):
        is_there = "/" in program and os.path.isfile(search.located(program))
        return "it is not executable; run chmod +x on it" if is_there else ""
    head = head_of(Path(found), FIRST_LINE_BYTES)
    if head.startswith((BOM_UTF8, BOM_UTF16_LE, BOM_UTF16_BE, b"#\0!\0", b"\0#\0!")):
        return "it has a byte order mark or is UTF-16; save it as plain UTF-8"
    if not head or b"\0" in head:  # A binary, perhaps of a format that binfmt_misc knows.
        return ""
    line = head.partition(b"\n")[0]
    words = line.removeprefix(b"#!").split()
    if not (line.startswith(b"#!") and words):
        return "its first line names no interpreter; begin it with #!/bin/sh"
    if b"\r" in line:
        return "its lines end with a carriage return, as on Windows; run dos2unix on it"
    if not os.path.exists(words[0]):
        return f"its interpreter {words[0].decode(errors='replace')} does not exist"
    return ""
