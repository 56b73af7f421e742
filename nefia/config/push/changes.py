"""Describes what a push changes on one node, in the style of a diff and without secrets.

Warnings come first, then the services, and then the files:

    service web: changed
      - stop_timeout: 10s
      + stop_timeout: 30s
    file /etc/nefia/tokens: changed (content hidden)

A preview that is too long to be counted by eye has a line of totals after the warnings.

An empty result means that the push changes nothing, so other modules also use `describe` to
compare.
"""

import difflib
import json
import os
import re
import shlex
import stat
import sys
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from nefia.base.encodings import decode_text
from nefia.base.errors import NefiaError
from nefia.base.text import format_size, printable
from nefia.config.files.contents import Content, holds_private_key, mentions_private_key
from nefia.config.files.sets import Entry, FileSet, differing, entries_of, is_within
from nefia.config.parsing.services_block import same
from nefia.config.parsing.spelling import Spelled
from nefia.config.push.plan import PushPlan
from nefia.config.push.provider_changes import provider_warnings
from nefia.config.schema.compose import override_files, sections_of_projects
from nefia.config.service_files import File
from nefia.config.tunnel.references import sections_of_tunnels
lazy from nefia.config.compose.variables import differs_only_in_images

MAX_LINES = 200
MAX_LINE_CHARACTERS = 300
MAX_COMPARED_BYTES = 256 * 1024
"""Larger files are not compared line by line, which can take quadratic time."""
MAX_NAMED = 10
"""The most services, and the most files, that a `summary` names."""
HIDDEN = "(hidden)"

_SECRET_KEYS = re.compile(r"(^|\.)(env|check_headers|headers|webhook|payload)($|[.\[])")
"""The keys of a service whose values are never shown."""
_SECRETS = (
    re.compile(
        r"((?:private.?key|preshared.?key|api.?key|token|secret|passw(?:or)?d|authorization"
        r"|passphrase|requirepass|masterauth|auth_pass|\bpsk)"
        r"""["']?(?:\s*[=:]\s*|", "|\s+)(?:bearer |basic )?)"""
        r"(?!\$\([a-z]+ )"  # A shell's command, such as `$(cat FILE)`, is no value.
        r"""(?:"[^"]*"|'[^']*'|[^\s"]+)""",
        re.IGNORECASE,
    ),
    re.compile(  # A variable such as SECRET_KEY or DB_PASS.
        r"""(\b[A-Z0-9_]*(?:SECRET|TOKEN|PASS|_PWD?|_KEY|CREDENTIAL)[A-Z0-9_]*\s*=\s*)"""
        r"""(?:"[^"]*"|'[^']*'|[^\s"]+)"""
    ),
    re.compile(r"()[A-Za-z0-9+/]{43}="),  # A WireGuard key.
    re.compile(r"(\bauth\s+[^\s:]+:)\S+"),  # HAProxy's `stats auth USER:PASSWORD`.
    re.compile(r"(://)[^\s/@]+(?=@)"),
    re.compile(r"""(://[^\s?"']+\?)[^\s"']+"""),
)
"""Each pattern matches a secret within a line, after the text in its group."""
_HUB_SETTING = re.compile(rb"(?im)^[ \t]*(?:PrivateKey|ListenPort)[ \t]*=[ \t]*([^\s#]+)")
_LISTEN_PORT = re.compile(rb"(?im)^[ \t]*ListenPort[ \t]*=[ \t]*([0-9]+)")
_PUBLIC_KEY = re.compile(r".\s*PublicKey\s*=\s*\S+\s*", re.IGNORECASE)
_NOT_TEXT = re.compile(r"true|false|null|-?[\d.]+")
"""Text that would look like a value of another type without quotes."""
_DETAIL = re.compile(r" |files of |\.\.\. and ")
_OF_SERVICE = re.compile(r"service ")
_OF_FILE = re.compile(r"(file|directory|link) ")
"""How the lines of a preview begin. A detail is a value, or a line of a file."""


def describe(before: PushPlan, after: PushPlan, *, reveal: bool = False) -> list[str]:
    """Return the differences between two plans, as printable lines. There are none only if
    installing `after` on `before` changes nothing. `reveal` hides and shortens nothing."""
    old = {each.get("name"): each for each in before.services()}
    new = {each.get("name"): each for each in after.services()}
    tunnels = {Path(s["config"]).name for s in sections_of_tunnels(new.values())}
    lines: list[str] = []
    if tunnels and _hub_identity(before, old) - _hub_identity(after, new):
        lines.insert(0, "warning: a hub's address, port or key changes; its clients need new files")
    lines += _renamed_tunnels(old, new)
    lines += _ports_left_behind(before, after)
    lines += provider_warnings(old.values(), new.values())
    first_change = len(lines)
    lines += _services(old, new, reveal)
    secret_paths = _secret_files(before, after)
    for path, file in after.files.items():
        was = before.files.get(path)
        is_tunnel = path.name in tunnels
        if was != file:
            old_side = _of_file(was, is_tunnel) if was else None
            new_side = _of_file(file, is_tunnel)
            if str(path) in secret_paths:
                new_side = new_side._replace(is_secret=True)
            lines += _file(str(path), old_side, new_side, reveal)
    lines += _sets(before.file_sets, after.file_sets, secret_paths, reveal)
    lines += _absent(before, after)
    lines = [line.replace("\t", "    ") for line in lines]
    if reveal:
        return [printable(line, sys.maxsize) for line in lines]
    if len(lines) > MAX_LINES or len(summary(lines)) < sum(not _DETAIL.match(it) for it in lines):
        lines.insert(first_change, _totals(before, after, old, new))
    more = [f"... and {len(lines) - MAX_LINES} more lines"] if len(lines) > MAX_LINES else []
    return [printable(line, MAX_LINE_CHARACTERS) for line in lines[:MAX_LINES]] + more


def summary(preview: Sequence[str]) -> list[str]:
    """Return the warnings, the totals and the first names of a preview, without any content.

    It is for a command that asks no question. Its output often goes into a log that many can read.
    """
    services = [*filter(_OF_SERVICE.match, preview)]
    files = [*filter(_OF_FILE.match, preview)]
    unnamed = {*services[MAX_NAMED:], *files[MAX_NAMED:]}
    return [line for line in preview if not (line in unnamed or _DETAIL.match(line))]


def _totals(before: PushPlan, after: PushPlan, old: dict[Any, Any], new: dict[Any, Any]) -> str:
    services = Counter(
        "changed" if name in old else "added" for name in new if not same(old.get(name), new[name])
    )
    services["removed"] = len(old.keys() - new.keys())
    was = _all_files(before)
    now = _all_files(after)
    files = Counter("changed" if it in was else "added" for it in now if was.get(it) != now[it])
    # A path that merely leaves `files:` stays on the disk.
    tops = [top for each in after.file_sets for top in each.paths] + after.absent_files()
    files["removed"] = sum(
        any(is_within(it, top) for top in tops) for it in was.keys() - now.keys()
    )
    counts = [
        f"{count:,} {noun}{'' if count == 1 else 's'} {how}"
        for noun, counted in (("service", services), ("file", files))
        for how in ("changed", "added", "removed")
        if (count := counted[how])
    ]
    return f"in all: {', '.join(counts) or 'only directories change'}"


def _all_files(plan: PushPlan) -> dict[str, File | Entry]:
    entries = entries_of(plan.file_sets).items()
    listed = {path: entry for path, entry in entries if entry.kind != "directory"}
    return {**{str(path): file for path, file in plan.files.items()}, **listed}


def secret_settings(plan: PushPlan) -> dict[tuple[str, str], str]:
    """Return the values of the Reactor's secret keys, each by its service and its key."""
    return {
        (str(section.get("name")), key): value
        for section in plan.services()
        for key, value in _values(section)
        if (found := _SECRET_KEYS.search(key)) and found[2] not in ("env", "check_headers")
    }


def private_differences(old: PushPlan, new: PushPlan) -> list[str]:
    """Name the files of `old` that `new` changes or deletes, and whose content the preview hides.

    The environment files are left out, since nefia knows what they hold.
    """
    secret_paths = _secret_files(old, new)
    paths = [*map(str, old.files)]
    paths += differing(entries_of(old.file_sets), entries_of(new.file_sets))
    before = _all_sides(old, paths, secret_paths)
    after = _all_sides(new, paths, secret_paths)
    compose_files = _compose_files(old)
    env_files = {each.followed(path) for each in old.file_sets for path in old.env_files()}
    found = []
    for path, was in before.items():
        now = after.get(path)
        if was.kind == "directory" or path in env_files:
            continue
        if now and _have_same_secrets(was.content, now.content, is_compose=path in compose_files):
            continue
        if was.is_secret or (now and now.is_secret):
            found.append(path)
    return found


def _have_same_secrets(old: Content, new: Content, *, is_compose: bool) -> bool:
    return old == new or (is_compose and differs_only_in_images(bytes(old), bytes(new)))


def _compose_files(plan: PushPlan) -> set[str]:
    """Return each project's file and its possible overrides, or the targets of such symlinks."""
    files = [each["file"] for each in sections_of_projects(plan.services())]
    paths = [path for file in files for path in (file, *override_files(file))]
    return {each.followed(path) for each in plan.file_sets for path in paths}


def _all_sides(
    plan: PushPlan, paths: Sequence[str], secret_paths: Container[str]
) -> dict[str, _Side]:
    sides = _sides(plan.file_sets, paths, secret_paths, holds_private_key)
    for path, file in plan.files.items():
        side = _of_file(file, is_tunnel=False)
        sides[str(path)] = side._replace(is_secret=side.is_secret or str(path) in secret_paths)
    return sides


def _secret_files(*plans: PushPlan) -> set[str]:
    """Return the paths that any of the plans keeps secret, with the targets of symlinks."""
    named = {path for plan in plans for path in plan.secret_files()}
    sets = [each for plan in plans for each in plan.file_sets]
    linked = {each.followed(path) for each in sets for path in named}
    return named | linked | {os.path.realpath(path) for path in named}


def _hub_identity(plan: PushPlan, services: dict[Any, Any]) -> set[tuple[object, ...]]:
    """Return the endpoints, ports and keys on which clients' files depend, each with its tunnel."""
    found: set[tuple[object, ...]] = set()
    for each in sections_of_tunnels(services.values()):
        name = Path(str(each.get("config"))).name
        if dialled := each.get("endpoint") or each.get("source"):
            addresses = dialled if isinstance(dialled, list) else [dialled]
            found |= {(name, str(address)) for address in addresses}
        for file in (file for path, file in plan.files.items() if path.name == name):
            found |= {(name, value) for value in _HUB_SETTING.findall(file.content)}
    return found


def _renamed_tunnels(old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[str]:
    """Point out a tunnel that comes while another goes. That is all that a renaming shows."""
    were = {str(each.get("name")) for each in sections_of_tunnels(old.values())}
    are = {str(each.get("name")) for each in sections_of_tunnels(new.values())}
    if gone := ", ".join(sorted(were - are)):
        for name in sorted(are - were):
            yield (
                f"warning: {name} does not get the access rules, nor the cluster's peers, of "
                f"{gone}; they belong to a tunnel's name"
            )


def _ports_left_behind(before: PushPlan, after: PushPlan) -> Iterator[str]:
    """Point out a ListenPort that changes without `endpoint`. A router may map one to the other."""
    old = _ports(before)
    for name, (listens, dialled) in _ports(after).items():
        listened, was_dialled = old.get(name, (listens, dialled))
        if listens not in (listened, dialled) and dialled == was_dialled:
            yield (
                f"warning: ListenPort of {name} becomes {listens}, but its endpoint keeps the port "
                f"{dialled}, and so will new client files; change endpoint too, or let your router "
                f"forward {dialled} to {listens}"
            )


def _ports(plan: PushPlan) -> dict[object, tuple[str, str]]:
    """Return the ListenPort and the endpoint's port of each tunnel that has both."""
    contents = {path.name: file.content for path, file in plan.files.items()}
    found = {}
    for each in sections_of_tunnels(plan.services()):
        ports = _LISTEN_PORT.findall(contents.get(Path(str(each.get("config"))).name, b""))
        if ports and each.get("endpoint"):
            found[each.get("name")] = ports[-1].decode(), str(each["endpoint"]).rpartition(":")[2]
    return found


def _services(old: dict[Any, Any], new: dict[Any, Any], reveal: bool) -> Iterator[str]:
    yield from (f"service {name}: removed" for name in old if name not in new)
    for name, service in new.items():
        was = dict(_values(old.get(name, {})))
        now = dict(_values(service))
        if not same(old.get(name), service):
            yield f"service {name}: {'changed' if name in old else 'added'}"
        for key in was | now:
            if key != "name" and was.get(key) != now.get(key):
                for sign, values in (("-", was), ("+", now)):
                    if key in values:
                        hidden = HIDDEN if _SECRET_KEYS.search(key) else _redacted(values[key])
                        yield f"  {sign} {key}: {values[key] if reveal else hidden}"
    if [name for name in old if name in new] != [name for name in new if name in old]:
        yield f"services: reordered to {', '.join(map(str, new))}"


def _values(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield each value below `value` with its full key. A list of words is one value."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _values(item, f"{key}.{name}" if key else str(name))
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for number, item in enumerate(value):
            yield from _values(item, f"{key}[{number}]")
    elif isinstance(value, Spelled) or (isinstance(value, str) and not _NOT_TEXT.fullmatch(value)):
        yield key, str(value)
    else:
        yield key, json.dumps(value, default=str)


class _Side(NamedTuple):
    """What is at one path, before or after."""

    kind: str
    content: Content
    access: str
    """The mode and the owners, in words."""
    is_secret: bool


def _of_file(file: File, is_tunnel: bool) -> _Side:
    """A file that not everybody may read is secret. In a tunnel's file, only the keys are."""
    access = f"mode {file.mode:04o}" + (f", group {file.group}" if file.group else "")
    is_public = bool(file.mode & stat.S_IROTH) and not mentions_private_key(file.content)
    return _Side("file", file.content, access, not (is_public or is_tunnel))


def _sides(
    sets: Iterable[FileSet],
    paths: Sequence[str],
    secret_paths: Container[str],
    has_key: Callable[[Content], bool],
) -> dict[str, _Side]:
    """Return what the sets have at these paths."""
    found = {}
    for each in sets:
        own = [path for path in paths if path in each.entries]
        public = each.public_entries(own)
        for path in own:
            entry = each.entries[path]
            found[path] = _Side(
                entry.kind,
                entry.content,
                f"mode {entry.mode:04o}, owner {entry.user}:{entry.group}",
                path in secret_paths or path not in public or has_key(entry.content),
            )
    return found


def _sets(
    before: Sequence[FileSet], after: Sequence[FileSet], secret_paths: Container[str], reveal: bool
) -> Iterator[str]:
    old_entries = entries_of(before)
    new_entries = entries_of(after)
    paths = differing(old_entries, new_entries)
    old = _sides(before, paths, secret_paths, mentions_private_key)
    new = _sides(after, paths, secret_paths, mentions_private_key)
    tops = [top for each in after for top in each.paths]
    arriving = {top for top in tops if top not in old_entries and not reveal}
    shown_lines = 0
    for path, side in new.items():
        was = old.get(path)
        if was is None and (above := {top for top in arriving if is_within(path, top)}):
            # A whole program has no earlier version to be compared with.
            if above == {path}:
                yield _arrival(path, new_entries)
            continue
        if reveal or shown_lines <= MAX_LINES:
            lines = [*_file(path, was, side, reveal)]
            shown_lines += len(lines)
            yield from lines
        else:  # It is only counted, so its content is not read.
            yield _heading(path, was, side, reveal)
    for each in after:
        # A file set has its own copy of `validate`, `env` and the account. In a kept version, that
        # copy may differ from the service's settings, so it is shown separately.
        if each.validate and all(_validator(each) != _validator(it) for it in before):
            variables = "".join(f"{key}={it if reveal else HIDDEN} " for key, it in each.env)
            words = shlex.join(each.validate)
            command = variables + (words if reveal else _redacted(words))
            yield f"files of {each.service}: validated as {each.user or 'root'} by {command}"
    for path, side in old.items():
        if path not in new and any(str(above) in new_entries for above in Path(path).parents):
            yield f"{side.kind} {path}: removed"


def _arrival(top: str, entries: dict[str, Entry]) -> str:
    within = [entry for path, entry in entries.items() if is_within(path, top)]
    size = format_size(sum(len(entry.content) for entry in within))
    files = sum(entry.kind != "directory" for entry in within)
    count = f"{files} {'file' if files == 1 else 'files'}, " if len(within) > 1 else ""
    return f"{entries[top].kind} {top}: added ({count}{size})"


def _absent(before: PushPlan, after: PushPlan) -> list[str]:
    """Name the optional files that go, unless `_sets` has done so for a directory above them."""
    old = {path for each in before.file_sets for path in each.entries}
    new = {path for each in after.file_sets for path in each.entries}
    gone = (path for path in after.absent_files() if path in old)
    return [f"file {path}: removed" for path in gone if os.path.dirname(path) not in new]


def _validator(each: FileSet) -> tuple[object, ...]:
    return each.service, each.validate, each.env, each.user, each.group


def _heading(path: str, old: _Side | None, new: _Side, reveal: bool) -> str:
    heading = f"{new.kind} {path}: {'changed' if old else 'added'}"
    if (old and old.access != new.access) or (reveal and not old):
        heading += f", {new.access}"
    return heading


def _lines_of(side: _Side | None, reveal: bool) -> list[str] | None:
    """Return None for a content that is not shown, or that is no longer on the disk."""
    if side is None:
        return []
    if len(side.content) > MAX_COMPARED_BYTES or (side.is_secret and not reveal):
        return None
    try:
        content = bytes(side.content)
    except NefiaError:
        return None
    return None if b"\0" in content else decode_text(content, "replace").splitlines()


def _file(path: str, old: _Side | None, new: _Side, reveal: bool) -> Iterator[str]:
    heading = _heading(path, old, new, reveal)
    if new.kind == "directory" or (old and old.content == new.content):
        yield heading
        return
    old_lines = _lines_of(old, reveal)
    new_lines = _lines_of(new, reveal)
    if old_lines is None or new_lines is None:
        yield f"{heading} (content hidden)"
    else:
        yield heading
        diff = list(difflib.unified_diff(old_lines, new_lines, n=0, lineterm=""))
        for line in diff[2:]:  # The first two lines would name the files.
            if not line.startswith("@"):
                is_open = reveal or _PUBLIC_KEY.fullmatch(line)
                yield f"  {line[0]} {line[1:] if is_open else _redacted(line[1:])}"


def _redacted(text: str) -> str:
    text = text[: 4 * MAX_LINE_CHARACTERS]
    for secret in _SECRETS:
        text = secret.sub(rf"\1{HIDDEN}", text)
    return text
