"""Makes Compose's answer a Compose file again, and asks Compose whether that has worked.

nefia starts the project that it has checked, and not the operator's files, which may have changed
since. But Compose cannot read all that it prints. The known cases are repaired here, and
`why_misread` finds any other before a start does.
"""

import os
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from nefia.base.mask import Mask
from nefia.base.text import listed
from nefia.config.compose import command
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.project import Project
from nefia.config.schema.compose import ComposeConfig

ALREADY_APPLIED = ("profiles", "env_file", "label_file")
"""Compose would apply these keys again, with other variables or with files that have changed."""

_ESCAPES = {code: f"\\u{code:04x}" for code in (*range(0x7F, 0xA0), 0x2028, 0x2029, 0xFEFF)}


def parts_of(project: Project) -> dict[str, dict[str, Any]]:
    """Return a copy of each part of the answer, without what refers to anything outside it."""
    parts = {}
    for name, written in project.model["services"].items():
        part = {key: value for key, value in written.items() if key not in ALREADY_APPLIED}
        # An optional dependency may be on a part whose profile is not active.
        dependencies = part.get("depends_on", {}).items()
        part["depends_on"] = {other: how for other, how in dependencies if other in project.parts}
        parts[name] = part
    return parts


def file_of(project: Project, parts: Mapping[str, dict[str, Any]]) -> str:
    """Return the project with these parts as a Compose file.

    JSON is YAML, except that YAML refuses or folds some characters unless they are escaped.
    """
    repaired = {name: _repaired(part) for name, part in parts.items()}
    return msgspec.json.encode(project.model | {"services": repaired}).decode().translate(_ESCAPES)


def _repaired(written: dict[str, Any]) -> dict[str, Any]:
    """Repair a part, or its `build`."""
    part = dict(written)
    if "ulimits" in part:  # Compose leaves out each 0, and then asks for both limits.
        part["ulimits"] = {
            name: {"soft": 0, "hard": 0} | limit if isinstance(limit, dict) else limit
            for name, limit in part["ulimits"].items()
        }
    if part.get("memswap_limit") == "-1":  # Compose 2.26 takes "unlimited" only as a number.
        part["memswap_limit"] = -1
    if "build" in part:
        part["build"] = _repaired(part["build"])
    return part


def why_misread(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Say so if a start would fail on the resolved project, or would run another one. Blocks."""
    parts = parts_of(project)
    options = [
        f"--project-name={project.name}",
        "--file=-",
        f"--env-file={os.devnull}",
        f"--project-directory={os.path.dirname(service.file)}",
    ]
    environment = command.environment_of(service) | project.variables
    mask = Mask([*service.env, *project.secrets])
    try:
        answer, _ = command.resolve(service, options, environment, mask, file_of(project, parts))
    except ProjectInvalid as error:
        yield (
            f"{service.name} cannot start, since Compose cannot read back the project that it has "
            f"resolved; write that key in another way, or leave it out ({error})"
        )
        return
    if keys := [*_differences(project.model | {"services": parts}, msgspec.json.decode(answer))]:
        yield (
            f"{service.name} would not start as {service.file} says, since Compose reads back "
            f"another {listed(keys)} than it has resolved; write that in another way, or leave it "
            "out"
        )


def _differences(first: object, second: object, *path: str) -> Iterator[str]:
    """Yield the keys whose values differ. An empty mapping is the same as none."""
    if isinstance(first, dict) and isinstance(second, dict):
        for key in {**first, **second}:
            yield from _differences(first.get(key, {}), second.get(key, {}), *path, key)
    elif _in_order(first) != _in_order(second):
        yield ".".join(path)


def _in_order(value: object) -> object:
    """Compose keeps some lists, such as `extra_hosts`, as maps, so their order means nothing."""
    return sorted(value, key=str) if isinstance(value, list) else value
