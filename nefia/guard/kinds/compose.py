"""The plan of a Compose project, which ties its containers to the lease.

Containers are children of Docker's daemon, which may be frozen, or may restart them. So the fence
does not go through Docker. The daemon puts each container into one systemd slice
(`services.compose.fenced`), and that slice is gated and fenced like a unit (`systemd.GatedSlice`).

`docker compose up` is the service's main process. It stays in the foreground, so that it brings
the containers' output, and ends if Docker does. The daemon watches the containers themselves.
"""

import math
import os
import zlib

from attrs import evolve

from nefia.config.schema.compose import COMPOSE, ComposeConfig
from nefia.guard.ipc import ProjectFacts
from nefia.guard.kinds import systemd
from nefia.guard.plan import Do, Plan, Run

ENGINE_UNITS = ("docker.service", "containerd.service")
TWICE = ("sh", "-c", '"$@" || "$@"', "sh")
"""A stop fails if Docker is just restarting a container, such as one that has lost its database."""
EXIT_SECONDS = 5.0
"""`up` sometimes hangs after all containers have stopped. It only has their last lines to print."""


def plan_of(config: ComposeConfig, project: ProjectFacts) -> Plan:
    gated = systemd.GatedSlice(config.slice)
    # Compose reads only the project that was checked. A push may change the operator's files.
    compose = (
        *COMPOSE,
        f"--project-name={project.name}",
        f"--file={gated.settings_file}",
        f"--env-file={os.devnull}",
    )
    # Compose looks there for a seccomp profile, whose path it has left as it was.
    directory = f"--project-directory={os.path.dirname(config.file)}"
    up = ("up", "--force-recreate", "--no-build", "--pull=never", "--no-color")
    # A worker has its whole stop_timeout. Any other container keeps its own stop_grace_period.
    patience = [f"--timeout={math.ceil(config.stop_timeout)}"] if config.is_worker else []
    text = zlib.decompress(project.file).decode()
    return evolve(
        systemd.plan_of_slice(gated, text, ENGINE_UNITS),
        main=(*compose, directory, *up),
        stop=(
            Do(f"close {gated.name}", gated.close_gate),
            # `down` would lose the anonymous volumes.
            Run(
                (*TWICE, *compose, "stop", *patience),
                what="docker compose stop",
                exit_seconds=EXIT_SECONDS,
            ),
        ),
        stop_seconds=project.stop_seconds,
        environment=project.variables,
        secrets=project.secrets,
    )
