"""Finds the *declared* secrets that a push has replaced, so that no way back revives one.

A secret is declared if nefia knows from the configuration that it may be one: a variable, a
tunnel's key, a token of the Reactor. A password inside redis.conf is not, whatever the file's mode.

Suppose that a push brings new code and a new `DB_PASSWORD`, and fails. The way back has the old
code with the new password. Only `env` and `env_file` can be carried over like that. For the other
secrets, no mix of two versions is sure to work, so the failed version stays.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from typing import TypeAlias

from attrs import define, field

from nefia.base.encodings import decode_text
from nefia.base.env_file import parse_env_file
from nefia.config.compose.named_files import Role, roles_of_files
from nefia.config.compose.variables import assignments_in, variables_in
from nefia.config.files.sets import Entry
from nefia.config.kinds import kind_of
from nefia.config.loader import services_in_text
from nefia.config.push.changes import secret_settings
from nefia.config.push.plan import PushPlan
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.keys import values_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config

Reader: TypeAlias = Callable[[bytes], set[object]]
"""Returns the secrets in a file's content, in a form that can be compared."""

_TUNNEL_KEY = re.compile(r"(?im)^[ \t]*(?:Private|Preshared|Public)Key[ \t]*=[ \t]*([^\s#]+)")


def _tunnel_keys(content: bytes) -> set[object]:
    """A peer's public key counts too, since deleting it revokes that peer."""
    return set(_TUNNEL_KEY.findall(decode_text(content, "replace")))


def _lines(content: bytes) -> set[object]:
    """For tokens, headers and variables."""
    return set(_assignments(content).items())


def _assignments(content: bytes) -> dict[str, str]:
    """Of two lines that assign one name, the last counts. A line without `=` is only a name."""
    lines = (line.strip() for line in decode_text(content, "replace").splitlines())
    parts = (line.partition("=") for line in lines if line and not line.startswith("#"))
    return {name: value for name, _, value in parts}


def _whole(content: bytes) -> set[object]:
    return {content}


def _nothing(_: bytes) -> set[object]:
    return set()


_READERS_BY_KEY: Mapping[str, Reader] = {
    "config": _tunnel_keys,
    "token_file": _lines,
    "headers_file": _lines,
    "tls_cert_file": _nothing,
    "ca_file": _nothing,
}
"""For the files that a key of nefia.yaml names. Any other such file is a secret as a whole."""
_READERS_BY_ROLE: Mapping[Role, Reader] = {
    Role.PROJECT: variables_in,
    Role.VARIABLES: _lines,
    Role.SECRET: _whole,
    Role.OTHER: _nothing,
}


@define
class Replaced:
    """What a push has done to the declared secrets of an earlier version."""

    removed_from: list[str] = field(factory=list)
    """The services that have lost a variable."""
    changed_in: list[str] = field(factory=list)
    """The places of the secrets that have changed, and that cannot be carried over."""
    variables: dict[str, dict[str, str]] = field(factory=dict)
    """All new variables of each service in which one has another value. They can be."""
    env_files: dict[str, Entry] = field(factory=dict)
    """The new environment files of those services, by path."""


def replaced_secrets(config: Config, old: PushPlan, new: PushPlan) -> Replaced:
    """Compare the declared secrets of two versions. An added one is no change.

    Raises NefiaError and UnusableFile.
    """
    found = Replaced()
    coming = {each.name: each for each in services_in_text(config, new.text)}
    for service in services_in_text(config, old.text):
        _compare_variables(old, service, new, coming.get(service.name), found)
        for path, read in _secret_files(old, service):
            was = _content(old, path)
            now = _content(new, path)
            if was is not None and was != now and not read(was) <= read(now or b""):
                found.changed_in.append(path)
        if not found.changed_in and _overrides(old, service, new, coming.get(service.name)):
            found.changed_in.append(f"the variables of {service.name}")
    settings = secret_settings(old).items() - secret_settings(new).items()
    found.changed_in += sorted({f"{key} of {name}" for (name, key), _ in settings})
    return found


def _overrides(old: PushPlan, was: ServiceConfig, new: PushPlan, now: ServiceConfig | None) -> bool:
    """Return whether a project's variable has got a second value, as in an override file.

    No single file has then lost anything, but the way back would still revive the first value.
    """
    if not (isinstance(was, ComposeConfig) and isinstance(now, ComposeConfig)):
        return False
    before = _project_variables(old, was)
    after = _project_variables(new, now)
    added = {name for name, value in after - before if value}
    return any(name in added for name, _ in before & after)


def _project_variables(plan: PushPlan, project: ComposeConfig) -> set[tuple[str, str]]:
    found = set(project.env)
    for path, read in _secret_files(plan, project):
        content = _content(plan, path) or b""
        if read is variables_in:
            found |= assignments_in(content)
        elif read is _lines:
            found |= _assignments(content).items()
    return found


def _compare_variables(
    old: PushPlan, was: ServiceConfig, new: PushPlan, now: ServiceConfig | None, found: Replaced
) -> None:
    old_path, old_entry = _env_file(old, was)
    new_path, new_entry = _env_file(new, now)
    old_file = parse_env_file(bytes(old_entry.content)) if old_entry else {}
    new_file = parse_env_file(bytes(new_entry.content)) if new_entry else {}
    before = old_file | dict(was.env)
    after = new_file | dict(now.env if now else ())
    # A value in the file may be a secret even while `env` overrides it.
    is_file_kept = old_file.items() <= new_file.items() | after.items()
    if before.items() <= after.items() and is_file_kept:
        return
    if not before.keys() <= after.keys():
        found.removed_from.append(was.name)
    elif isinstance(was, ComposeConfig) or old_path != new_path:
        found.changed_in.append(f"the variables of {was.name}")
    else:
        found.variables[was.name] = after
        if new_entry:
            found.env_files[new_path] = new_entry


def _env_file(plan: PushPlan, service: ServiceConfig | None) -> tuple[str, Entry | None]:
    if service is None or service.environment_file is None:
        return "", None
    return _entry(plan, os.path.normpath(service.environment_file))


def _entry(plan: PushPlan, path: str) -> tuple[str, Entry | None]:
    """Return the file of `files:` to which a path leads, with its own path."""
    for each in plan.file_sets:
        target = each.followed(path)
        if (entry := each.entries.get(target)) and entry.kind == "file":
            return target, entry
    return path, None


def _content(plan: PushPlan, path: str) -> bytes | None:
    files = {str(name): file for name, file in plan.files.items()}
    if path in files:
        return files[path].content
    _, entry = _entry(plan, path)
    return bytes(entry.content) if entry else None


def _secret_files(plan: PushPlan, service: ServiceConfig) -> Iterator[tuple[str, Reader]]:
    for key, value in values_of(service):
        if isinstance(value, os.PathLike):
            yield os.path.abspath(value), _READERS_BY_KEY.get(key.rpartition(".")[2], _whole)
    yield from ((os.path.abspath(path), _whole) for path in kind_of(service).files_read())
    if isinstance(service, ComposeConfig):
        roles = roles_of_files(service)
        listed = {os.path.normpath(path) for path in service.files}
        sets = (each for each in plan.file_sets if each.service == service.name)
        # The Compose file on the disk may no longer name a file that this version has brought.
        brought = [path for each in sets for path in each.paths if path not in listed]
        for path in dict.fromkeys([*roles, *brought]):
            yield path, _READERS_BY_ROLE[roles.get(path, Role.SECRET)]
