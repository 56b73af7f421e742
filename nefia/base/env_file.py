"""Reads a file of `NAME=value` lines, such as `.env` or the `EnvironmentFile=` of a systemd unit.

It expands nothing. So it refuses a value that looks as if it would, and one that neither a shell
nor systemd reads as nefia does. Any part of a faulty line may be a secret, so an error gives only
the line's number.
"""

import re
from pathlib import Path

from nefia.base.encodings import TYPOGRAPHIC_QUOTES, NotText, decode_text
from nefia.base.secret_files import UnusableFile, read_file, why_unusable

MAX_ENV_FILE_BYTES = 32 * 1024
"""The variables travel to the guard in one message, together with the rest of the service."""

_NOTHING = re.compile(r"[^\S\n]*(?:[#;].*)?\n")
_NAME = re.compile(r"[ \t]*(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_]*)[ \t]*=")
_END = r"(?:[ \t]+(?:#.*)?)?\n"
_SINGLE_QUOTED = re.compile(rf"[ \t]*'([^']*)'{_END}")
_DOUBLE_QUOTED = re.compile(rf'[ \t]*"((?:\\[\s\S]|[^"\\])*)"{_END}')
_UNQUOTED = re.compile(r"(.*)\n")
_COMMENT = re.compile(r"[ \t]#")
_ESCAPE = re.compile(r"""\\(["\\$`])""")
_EXPANSION = re.compile(r"\$\{[A-Za-z_][^}]*\}|\$\([\w/.<-]+(?: [^)]*)?\)|^`.+`$")
_BARE_VARIABLE = re.compile(r"\$([A-Za-z_][A-Za-z0-9_]*)")
_INHERITED = re.compile(r"PATH|LANG|LC_ALL|TZ|HOME|USER|LOGNAME|NEFIA_\w+")


def is_inherited(name: str) -> bool:
    """Return whether a command may get this variable from nefia."""
    return bool(_INHERITED.fullmatch(name))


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
    names = set(_NAME.findall(text))
    variables = {}
    position = 0
    while position < len(text):
        if nothing := _NOTHING.match(text, position):
            position = nothing.end()
            continue
        try:
            name, value, position = _assignment(text, position, names)
        except ValueError as fault:
            line = text.count("\n", 0, position) + 1
            raise UnusableFile(f"has a mistake in line {line}: {fault}") from None
        variables[name] = value
    return variables


def _assignment(text: str, start: int, names: set[str]) -> tuple[str, str, int]:
    """Return the name and the value at `start`, and where they end. Raises ValueError."""
    name = _NAME.match(text, start)
    if name is None:
        raise ValueError("write NAME=value, with letters, digits and underscores in the name")
    value, end = _value(text, name.end(), names)
    if "\0" in value:
        raise ValueError("a variable cannot hold a zero byte")
    return name[1], value, end


def _value(text: str, start: int, names: set[str]) -> tuple[str, int]:
    """Return the value at `start`, and where it ends. Raises ValueError."""
    if quoted := _SINGLE_QUOTED.match(text, start):
        return quoted[1], quoted.end()
    if quoted := _DOUBLE_QUOTED.match(text, start):
        unescaped = _ESCAPE.sub(" ", quoted[1])
        if "\\\n" in unescaped:
            raise ValueError("a backslash does not continue a line; join the lines")
        _refuse_expansion(unescaped, names)
        return _ESCAPE.sub(r"\1", quoted[1]), quoted.end()
    rest = _UNQUOTED.match(text, start)
    assert rest is not None, "the text ends with a line feed"
    value, *comment = _COMMENT.split(rest[1])
    value = value.strip(" \t")
    if value.startswith(("'", '"')):
        raise ValueError("its quote is not closed, or text follows it; quote the whole value")
    if value.endswith("\\"):
        raise ValueError("a backslash does not continue a line; put the whole value in quotes")
    if "\\" in value or (comment and re.search("['\"]", value)):
        raise ValueError("it has a backslash or a quote; put the whole value in quotes")
    if value.startswith(TYPOGRAPHIC_QUOTES):
        raise ValueError('its value is in typographic quotes; use plain ones (")')
    _refuse_expansion(value, names)
    return value, rest.end()


def _refuse_expansion(value: str, names: set[str]) -> None:
    """A password may have a dollar sign, so `$word` counts only if that is a known variable."""
    bare = _BARE_VARIABLE.findall(value)
    if _EXPANSION.search(value) or any(name in names or is_inherited(name) for name in bare):
        raise ValueError(
            "nefia expands no variable and runs no command there; write the value in full, or "
            "as NAME='value' if it is meant as text"
        )
