"""Reads a file of `NAME=value` lines, such as `.env` or the `EnvironmentFile=` of a systemd unit.

It accepts what a shell, systemd and Docker Compose mostly agree on, and expands nothing. Any part
of a faulty line may be a secret, so an error gives only the line's number.
"""

from __future__ import annotations

import re
from pathlib import Path

from nefia.base.encodings import TYPOGRAPHIC_QUOTES, NotText, decode_text
from nefia.base.secret_files import UnusableFile, read_file, why_unusable

MAX_ENV_FILE_BYTES = 32 * 1024
"""The variables travel to the guard in one message, together with the rest of the service."""

_NOTHING = re.compile(r"[^\S\n]*(?:[#;].*)?\n")
_NAME = re.compile(r"[ \t]*(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_]*)[ \t]*=")
_END = r"[ \t]*(?:#.*)?\n"
_SINGLE_QUOTED = re.compile(rf"[ \t]*'([^']*)'{_END}")
_DOUBLE_QUOTED = re.compile(rf'[ \t]*"((?:\\[\s\S]|[^"\\])*)"{_END}')
_UNQUOTED = re.compile(r"(.*)\n")
_COMMENT = re.compile(r"[ \t]#")
_ESCAPE = re.compile(r"""\\(["\\$`])""")


def read_env_file(path: str) -> dict[str, str]:
    """Return the variables of a file. Blocks. Raises UnusableFile."""
    try:
        if Path(path).exists() and not Path(path).is_file():  # Opening a pipe would wait for ever.
            raise UnusableFile("is not a regular file")
        content = read_file(Path(path), MAX_ENV_FILE_BYTES)
    except OSError as error:
        raise UnusableFile(why_unusable(error)) from None
    return parse_env_file(content)


def parse_env_file(content: bytes) -> dict[str, str]:
    """Return the variables. The last line for a name wins. Raises UnusableFile."""
    if len(content) > MAX_ENV_FILE_BYTES:
        raise UnusableFile(f"is larger than {MAX_ENV_FILE_BYTES} bytes; is it the right file?")
    try:
        text = decode_text(content)
    except NotText as error:
        raise UnusableFile(f"is not UTF-8 text in line {error.line}; save it as UTF-8") from None
    text = re.sub(r"\r\n?", "\n", text) + "\n"
    variables = {}
    position = 0
    while position < len(text):
        if nothing := _NOTHING.match(text, position):
            position = nothing.end()
            continue
        try:
            name, value, position = _assignment(text, position)
        except ValueError as fault:
            line = text.count("\n", 0, position) + 1
            raise UnusableFile(f"has a mistake in line {line}: {fault}") from None
        variables[name] = value
    return variables


def _assignment(text: str, start: int) -> tuple[str, str, int]:
    """Return the name and the value at `start`, and where they end. Raises ValueError."""
    name = _NAME.match(text, start)
    if name is None:
        raise ValueError("write NAME=value, with letters, digits and underscores in the name")
    value, end = _value(text, name.end())
    if "\0" in value:
        raise ValueError("a variable cannot hold a zero byte")
    return name[1], value, end


def _value(text: str, start: int) -> tuple[str, int]:
    """Return the value at `start`, and where it ends. Raises ValueError."""
    if quoted := _SINGLE_QUOTED.match(text, start):
        return quoted[1], quoted.end()
    if quoted := _DOUBLE_QUOTED.match(text, start):
        return _ESCAPE.sub(r"\1", quoted[1]), quoted.end()
    rest = _UNQUOTED.match(text, start)
    assert rest is not None, "the text ends with a line feed"
    value = _COMMENT.split(rest[1])[0].strip(" \t")
    if value.startswith(("'", '"')):
        raise ValueError("its quote is not closed, or text follows it; quote the whole value")
    if value.endswith("\\"):
        raise ValueError("a backslash does not continue a line; put the whole value in quotes")
    if value.startswith(TYPOGRAPHIC_QUOTES):
        raise ValueError('its value is in typographic quotes; use plain ones (")')
    return value, rest.end()
