"""Turns the project that a start has resolved and judged into the file that the guard starts."""

import math
import os
import zlib
from collections.abc import Mapping
from typing import Any

from nefia.base.text import format_duration
from nefia.config.compose import resolved
from nefia.config.compose.project import Project
from nefia.config.compose.stop_time import stop_seconds
from nefia.config.queue_worker import planned_stop_seconds
from nefia.config.schema.compose import ComposeConfig
from nefia.guard import CLUSTER_ID, NODE_ID, OWN_WORKER_SOCKET, SOCKET, STOP_TIMEOUT, TERM
from nefia.guard.ipc import ProjectFacts
from nefia.services.compose.containers import SLICE_LABEL, START_LABEL

FOR_CONTAINERS = (TERM, NODE_ID, CLUSTER_ID, OWN_WORKER_SOCKET, SOCKET)


def facts_of(
    service: ComposeConfig, project: Project, start: str, environment: Mapping[str, str]
) -> ProjectFacts:
    """`start` is the label by which the daemon will know the containers of this start."""
    variables = {name: environment[name] for name in FOR_CONTAINERS if name in environment}
    if service.is_worker:
        variables[STOP_TIMEOUT] = format_duration(planned_stop_seconds(service))
    escaped = {name: value.replace("$", "$$") for name, value in variables.items()}
    parts = resolved.parts_of(project)
    for part in parts.values():
        _merge(part, "labels", {SLICE_LABEL: service.slice, START_LABEL: start})
        _merge(part, "environment", escaped)
        if SOCKET in escaped:
            # The service has `queues` or `keys`. A mount of the socket itself would go stale.
            directory = os.path.dirname(escaped[SOCKET])
            mount = {"type": "bind", "source": directory, "target": directory, "read_only": True}
            part["volumes"] = [*part.get("volumes", ()), mount]
        part["cgroup_parent"] = service.slice
        if service.is_worker:  # When Docker itself stops, it gives a container only this long.
            part["stop_grace_period"] = f"{math.ceil(service.stop_timeout)}s"
    file = zlib.compress(resolved.file_of(project, parts).encode())
    seconds = stop_seconds(service, project)
    return ProjectFacts(project.name, file, project.variables, tuple(project.secrets), seconds)


def _merge(part: dict[str, Any], key: str, added: Mapping[str, str]) -> None:
    part[key] = {**(part.get(key) or {}), **added}
