"""Describes what a push changes on one node, in the style of a diff and without secrets."""

from __future__ import annotations

import difflib
import json
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from nefia.base.encodings import decode_text
from nefia.base.text import printable
from nefia.config.parsing.services_block import services_in
from nefia.config.push.plan import PushPlan
from nefia.config.service_files import File
from nefia.config.tunnel.references import sections_of_tunnels

MAX_LINES = 200
MAX_LINE_CHARACTERS = 300
MAX_COMPARED_BYTES = 256 * 1024
"""Larger files are not compared line by line, which can take quadratic time."""
HIDDEN = "(hidden)"

_SECRET_KEYS = re.compile(r"(^|\.)(env|headers|webhook|payload)($|[.\[])")
"""The keys of a service whose values are never shown."""
_SECRETS = (
    re.compile(
        r"((?:private.?key|preshared.?key|api.?key|token|secret|passw(?:or)?d|authorization)"
        r"""["']?(?:\s*[=:]\s*|", "|\s+)(?:bearer |basic )?)(?:"[^"]*"|'[^']*'|[^\s"]+)""",
        re.IGNORECASE,
    ),
    re.compile(r"()[A-Za-z0-9+/]{43}="),  # A WireGuard key.
    re.compile(r"(://)[^\s/@]+(?=@)"),
    re.compile(r"""(://[^\s?"']+\?)[^\s"']+"""),
)
"""Each pattern matches a secret within a line, after the text in its group."""
_HUB_SETTING = re.compile(rb"(?im)^[ \t]*(?:PrivateKey|ListenPort)[ \t]*=[ \t]*([^\s#]+)")
_PUBLIC_KEY = re.compile(r".\s*PublicKey\s*=\s*\S+\s*", re.IGNORECASE)


def describe(before: PushPlan, after: PushPlan) -> list[str]:
    """Return the differences between two plans, as printable lines."""
    old, new = ({s.get("name"): s for s in services_in(plan.text)} for plan in (before, after))
    tunnels = {Path(s["config"]).name for s in sections_of_tunnels(new.values())}
    lines = [*_services(old, new)]
    for path, file in after.files.items():
        lines += _file(path, before.files.get(path), file, is_tunnel=path.name in tunnels)
    if _hub_identity(before) - _hub_identity(after) and tunnels:
        lines.insert(0, "warning: a hub's address, port or key changes; its clients need new files")
    more = [f"... and {len(lines) - MAX_LINES} more lines"] if len(lines) > MAX_LINES else []
    return [printable(line, MAX_LINE_CHARACTERS) for line in lines[:MAX_LINES]] + more


def _hub_identity(plan: PushPlan) -> set[tuple[object, ...]]:
    """Return what the clients of the plan's tunnels have in their own files."""
    found: set[tuple[object, ...]] = set()
    for each in sections_of_tunnels(services_in(plan.text)):
        name = Path(str(each.get("config"))).name
        if dialled := each.get("endpoint") or each.get("source"):
            found.add((name, str(dialled)))
        for file in (file for path, file in plan.files.items() if path.name == name):
            found |= {(name, value) for value in _HUB_SETTING.findall(file.content)}
    return found


def _services(old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[str]:
    yield from (f"service {name}: removed" for name in old if name not in new)
    for name, service in new.items():
        was, now = dict(_values(old.get(name, {}))), dict(_values(service))
        if was != now:
            yield f"service {name}: {'changed' if name in old else 'added'}"
        for key in was | now:
            if key != "name" and was.get(key) != now.get(key):
                for sign, values in (("-", was), ("+", now)):
                    if key in values:
                        value = HIDDEN if _SECRET_KEYS.search(key) else _redacted(values[key])
                        yield f"  {sign} {key}: {value}"
    if [name for name in old if name in new] != [name for name in new if name in old]:
        yield f"services: reordered to {', '.join(new)}"


def _values(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield each value below `value` with its full key. A list of words is one value."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _values(item, f"{key}.{name}" if key else str(name))
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for number, item in enumerate(value):
            yield from _values(item, f"{key}[{number}]")
    else:
        yield key, value if isinstance(value, str) else json.dumps(value, default=str)


def _file(path: Path, old: File | None, new: File, *, is_tunnel: bool) -> Iterator[str]:
    if old == new:
        return
    heading = f"file {path}: {'changed' if old else 'added'}"
    if old and (old.mode, old.group) != (new.mode, new.group):
        heading += f", mode {new.mode:04o}" + (f", group {new.group}" if new.group else "")
    versions = [old, new] if old else [new]
    if not all(_may_show(each, is_tunnel=is_tunnel) for each in versions):
        yield f"{heading} (content hidden)"
        return
    yield heading
    texts = [decode_text(it.content if it else b"", "replace").splitlines() for it in (old, new)]
    for line in [*difflib.unified_diff(texts[0], texts[1], n=0, lineterm="")][2:]:
        if not line.startswith("@"):
            yield f"  {line[0]} {line[1:] if _PUBLIC_KEY.fullmatch(line) else _redacted(line[1:])}"


def _may_show(file: File, *, is_tunnel: bool) -> bool:
    """A file that not everybody may read is secret. In a tunnel's file, only the keys are."""
    is_text = len(file.content) <= MAX_COMPARED_BYTES and b"\0" not in file.content
    is_public = bool(file.mode & stat.S_IROTH) and b"PRIVATE KEY" not in file.content
    return is_text and (is_tunnel or is_public)


def _redacted(text: str) -> str:
    text = text[: 4 * MAX_LINE_CHARACTERS]
    for secret in _SECRETS:
        text = secret.sub(rf"\1{HIDDEN}", text)
    return text
