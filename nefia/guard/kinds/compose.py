"""The plan of a Compose project, which ties its containers to the lease.

Containers are children of Docker's daemon, which may be frozen, or may restart them. So the fence
does not go through Docker. A second Compose file puts each container into one systemd slice, and
that slice is gated and fenced like a unit (`systemd.GatedSlice`).

`docker compose up` is the service's main process. It stays in the foreground, so that it brings
the containers' output, and ends if Docker does. The daemon watches the containers themselves.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping

from attrs import evolve

from nefia.config.schema.compose import COMPOSE, ComposeConfig
from nefia.guard import CLUSTER_ID, NODE_ID, OWN_WORKER_SOCKET, STOP_TIMEOUT, TERM
from nefia.guard.ipc import ProjectFacts
from nefia.guard.kinds import systemd
from nefia.guard.plan import Do, Plan, Run

SLICE_LABEL = "nefia.slice"
START_LABEL = "nefia.start"
"""Tells the containers of this start from those that an earlier one has left."""
FOR_CONTAINERS = (TERM, NODE_ID, CLUSTER_ID, OWN_WORKER_SOCKET, STOP_TIMEOUT)


def plan_of(config: ComposeConfig, project: ProjectFacts, environment: Mapping[str, str]) -> Plan:
    """Return a project's plan. `environment` has nefia's variables for the service."""
    gated = systemd.GatedSlice(config.slice)
    override = _override(config, project, environment)
    files = [f"--file={file}" for file in (*project.files, gated.settings_file)]
    up = ("up", "--force-recreate", "--no-build", "--pull=never", "--no-color")
    # A worker has its whole stop_timeout. Any other container keeps its own stop_grace_period.
    patience = [f"--timeout={math.ceil(config.stop_timeout)}"] if config.is_worker else []
    # This needs no files, which a push may have changed. `down` would lose the anonymous volumes.
    stop = (*COMPOSE, f"--project-name={project.name}", "stop", *patience)
    return evolve(
        systemd.plan_of_slice(gated, override),
        main=(*COMPOSE, *files, *up),
        stop=(
            Do(f"close {gated.name}", gated.close_gate),
            Run(stop, may_fail=True, what="docker compose stop"),
        ),
        secrets=project.secrets,
    )


def _override(config: ComposeConfig, project: ProjectFacts, environment: Mapping[str, str]) -> str:
    """Return the second Compose file. JSON is YAML, and Compose would expand a single $."""
    variables = {name: environment[name] for name in FOR_CONTAINERS if name in environment}
    part = {
        "cgroup_parent": config.slice,
        "labels": {SLICE_LABEL: config.slice, START_LABEL: project.start},
        "environment": {name: value.replace("$", "$$") for name, value in variables.items()},
    }
    return json.dumps({"services": dict.fromkeys(project.parts, part)})
