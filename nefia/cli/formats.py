"""Writes the JSON and YAML of `-o json` and `-o yaml`.

A parser gets every value back exactly. Control characters are escaped, so that a task's output, for
example, cannot send commands to the terminal.
"""

import json
import re
from collections.abc import Iterator

import msgspec

from nefia.base.text import CONTROLS

MAX_IMPLICIT_KEY_CHARACTERS = 1000
"""YAML requires `? ` before a key of more than 1024 characters."""

_PLAIN = re.compile(
    r"(?!(?:y|n|yes|no|on|off|true|false|null|e[-0-9]+)\Z)[a-z/][\w./@-]*", re.ASCII | re.IGNORECASE
)
"""Text that YAML 1.1 and 1.2 both read as text. Numbers, times and dates never begin like this,
except that some readers take a bare exponent for a number."""


def to_json(value: object, encoding: str, indent: int | None = None) -> str:
    """Return JSON text. Characters are escaped only if they are controls, or `encoding` fails."""
    try:
        # msgspec takes a quarter of the time, which counts in a list of 100,000 tasks.
        text = msgspec.json.format(msgspec.json.encode(value), indent=indent or 0).decode()
        text.encode(encoding)
    except UnicodeEncodeError:
        return json.dumps(value, indent=indent)
    if text.isascii() and "\x7f" not in text:  # All other controls in ASCII are escaped already.
        return text
    return CONTROLS.sub(lambda control: f"\\u{ord(control[0]):04x}", text)


def to_yaml(value: object, encoding: str) -> str:
    """Return a JSON value as YAML in block style.

    Unquoted, `NO` and `12:30` are text in YAML 1.2, but a boolean and a number in YAML 1.1. Ansible
    reads 1.1 and most other tools 1.2, while a YAML library quotes for only one version.
    """
    return "\n".join(_lines(value, encoding))


def _lines(value: object, encoding: str) -> Iterator[str]:
    if isinstance(value, dict) and value:
        for key, each in value.items():
            name = _scalar(key, encoding)
            if len(name) > MAX_IMPLICIT_KEY_CHARACTERS:
                yield f"? {name}"
                name = ""
            if isinstance(each, dict | list | tuple) and each:
                yield f"{name}:"
                indent = "  " if isinstance(each, dict) else ""
                yield from (indent + line for line in _lines(each, encoding))
            else:
                yield f"{name}: {_scalar(each, encoding)}"
    elif isinstance(value, list | tuple) and value:
        for each in value:
            for number, line in enumerate(_lines(each, encoding)):
                yield ("  " if number else "- ") + line
    else:
        yield _scalar(value, encoding)


def _scalar(value: object, encoding: str) -> str:
    if not isinstance(value, str):
        return re.sub(r"^(-?[0-9]+)e", r"\1.0e", json.dumps(value))  # A 1.1 float needs its dot.
    if _PLAIN.fullmatch(value):
        return value
    text = value.replace("\\", "\\\\").replace('"', '\\"')
    if not (text.isprintable() and _can_encode(text, encoding)):
        # Python's escapes are YAML's too. JSON's surrogate pairs are not.
        text = value.encode("unicode_escape").decode().replace('"', '\\"')
    return f'"{text}"'


def _can_encode(text: str, encoding: str) -> bool:
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        return False
    return True
