"""Finds the further files that Compose reads for a project. They count as the service's `files`.

Suppose that an operator changes a password in a project's `env_file`. Unless a push copies that
file, a failover brings the old password back. Compose's answer no longer says what it has read, so
this module follows the references in the YAML itself. It judges nothing: Compose does.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from pathlib import PurePath
from typing import Any, NamedTuple

from attrs import evolve, frozen
from ruamel.yaml import YAML

from nefia.base.text import is_printable
from nefia.config.compose.command import ProjectInvalid, environment_of, interpolate, stamp
from nefia.config.schema.compose import ComposeConfig, dot_env, override_files, project_files

MAX_FILE_BYTES = 1024 * 1024
MAX_REMEMBERED = 256
OF_MACHINE = ("/run", "/var/run", "/dev", "/proc", "/sys")
"""What is there is gone after a boot, so another program provides it on each machine."""

_SECCOMP = re.compile(r"seccomp[=:](?!unconfined$|builtin$)(.+)")


class Role(Enum):
    """What Compose takes from a file."""

    PROJECT = auto()
    VARIABLES = auto()
    SECRET = auto()
    OTHER = auto()


class _File(NamedTuple):
    path: str
    role: Role
    is_optional: bool = False
    """The project runs without it too, but differently."""
    defines_parts: bool = False
    """It decides which containers run, and what they mount."""


def with_named_files(
    service: ComposeConfig, may_copy: Callable[[str], bool] = lambda path: True
) -> ComposeConfig:
    """Return the service with its `named_files` and `optional_named_files`, as the disk has them.

    A file that is needed and missing is left out, since the check of the project reports it.
    """
    not_copied = (*OF_MACHINE, *service.declared.data, *service.declared.shared_data)
    found = [
        each
        for each in _files_of(service)
        if may_copy(each.path) and not any(map(PurePath(each.path).is_relative_to, not_copied))
    ]
    needed = [it.path for it in found if not it.is_optional and os.path.exists(it.path)]
    optional = [it.path for it in found if it.is_optional and it.path not in needed]
    return evolve(service, named_files=tuple(needed), optional_named_files=tuple(optional))


def defining_files(service: ComposeConfig) -> list[str]:
    """Return the files that a project includes or extends, and those with their variables."""
    return [*dict.fromkeys(each.path for each in _files_of(service) if each.defines_parts)]


def roles_of_files(service: ComposeConfig) -> dict[str, Role]:
    """Return each file that Compose may read for a project. A secret stays one in any other use."""
    file = os.path.normpath(service.file)
    roles = dict.fromkeys((file, *override_files(file)), Role.PROJECT)
    roles[dot_env(file)] = Role.VARIABLES
    for each in _files_of(service):
        if each.role is Role.SECRET or roles.get(each.path, Role.OTHER) is Role.OTHER:
            roles[each.path] = each.role
    return roles


def _files_of(service: ComposeConfig) -> Iterator[_File]:
    scope = _Scope(service, os.path.dirname(service.file), (dot_env(service.file),))
    for file in project_files(service.file):
        yield from scope.of_project(file)


@frozen
class _Scope:
    """What gives the paths in a Compose file their meaning."""

    service: ComposeConfig
    directory: str
    """The directory against which they are resolved."""
    env_files: tuple[str, ...]
    """The files with the variables that they may use. A later one wins."""
    chain: tuple[object, ...] = ()
    """The files and parts that have led here. Compose refuses a cycle among them."""

    def of_project(self, file: str) -> Iterator[_File]:
        if file in self.chain:
            return
        inner = evolve(self, chain=(*self.chain, file))
        for document in _documents(file, stamp(file)):
            for include in _listed(document.get("include")):
                yield from inner._of_include(mapping_of(include) or {"path": include})
            for part in mapping_of(document.get("services")).values():
                yield from self._of_part(mapping_of(part))
            for key, role in (("secrets", Role.SECRET), ("configs", Role.OTHER)):
                for content in mapping_of(document.get(key)).values():
                    yield from self._files(mapping_of(content).get("file"), role)

    def _of_include(self, include: dict[str, Any]) -> Iterator[_File]:
        files = self._paths(include.get("path"))
        if not files:
            return
        directories = self._paths(include.get("project_directory"))
        directory = directories[0] if directories else os.path.dirname(files[0])
        default = _File(os.path.join(directory, ".env"), Role.VARIABLES, is_optional=True)
        env_files = self._files(include.get("env_file"), Role.VARIABLES) or [default]
        yield from (each._replace(defines_parts=True) for each in env_files)
        variables = (*(each.path for each in env_files), *self.env_files)
        inner = evolve(self, directory=directory, env_files=variables)
        for file in files:
            yield _File(file, Role.PROJECT, defines_parts=True)
            yield from inner.of_project(file)

    def _of_part(self, part: dict[str, Any]) -> Iterator[_File]:
        for entry in _listed(part.get("env_file")):
            env_file = mapping_of(entry) or {"path": entry}
            is_optional = str(env_file.get("required")).lower() == "false"
            for path in self._paths(env_file.get("path")):
                yield _File(path, Role.VARIABLES, is_optional)
        yield from self._files(part.get("label_file"), Role.OTHER)
        for option in _listed(part.get("security_opt")):
            if profile := _SECCOMP.fullmatch(str(option)):
                yield from self._files(profile[1], Role.OTHER)
        extends = mapping_of(part.get("extends"))
        for file in self._paths(extends.get("file")):
            yield _File(file, Role.PROJECT, defines_parts=True)
            inner = evolve(self, directory=os.path.dirname(file))
            yield from inner._of_base(file, extends.get("service"))

    def _of_base(self, file: str, name: object) -> Iterator[_File]:
        """Of a file that is extended, Compose takes only one part, and those that it extends."""
        if (file, name) in self.chain:
            return
        inner = evolve(self, chain=(*self.chain, (file, name)))
        for document in _documents(file, stamp(file)):
            part = mapping_of(mapping_of(document.get("services")).get(self._text(str(name))))
            yield from inner._of_part(part)
            extends = mapping_of(part.get("extends")) or {"service": part.get("extends")}
            if extends.get("service") and not extends.get("file"):
                yield from inner._of_base(file, extends["service"])

    def _files(self, value: object, role: Role) -> list[_File]:
        return [_File(path, role) for path in self._paths(value)]

    def _paths(self, value: object) -> list[str]:
        """Return the absolute paths for a value that is one path or a list of them."""
        paths = []
        for text in (self._text(each) for each in _listed(value) if isinstance(each, str)):
            if text.startswith("~/"):
                text = environment_of(self.service).get("HOME", "~") + text[1:]
            if text and is_printable(text):
                paths.append(os.path.normpath(os.path.join(self.directory, text)))
        return paths

    def _text(self, written: str) -> str:
        if "$" not in written:
            return written
        with suppress(ProjectInvalid):
            stamps = tuple(map(stamp, self.env_files))
            return _interpolated(self.service, written, self.env_files, stamps)
        return ""


@lru_cache(MAX_REMEMBERED)
def _interpolated(
    service: ComposeConfig, text: str, env_files: tuple[str, ...], _stamps: object
) -> str:
    [result], _ = interpolate(service, [text], env_files)
    return result


@lru_cache(MAX_REMEMBERED)
def _documents(path: str, _stamp: object) -> list[dict[str, Any]]:
    """The base loader leaves all values as text, and ignores Compose's tags, such as `!reset`."""
    with suppress(Exception):  # For a faulty file, the parser raises errors of many kinds.
        if os.path.isfile(path):
            with open(path, "rb") as file:
                documents = YAML(typ="base", pure=True).load_all(file.read(MAX_FILE_BYTES))
            return [*map(mapping_of, documents)]
    return []


def mapping_of(value: object) -> dict[str, Any]:
    """Return a mapping with the keys that it merges by `<<`. Any other value counts as empty."""
    if not isinstance(value, dict):
        return {}
    merged: dict[str, Any] = {}
    for base in reversed(_listed(value.get("<<"))):
        merged |= mapping_of(base)
    return merged | {key: each for key, each in value.items() if key != "<<"}


def _listed(value: object) -> list[Any]:
    if isinstance(value, list):
        return value
    return [value] if value else []
