"""Lists containers, and judges whether those of one start do what their project says."""

import json
import re
from collections.abc import Iterator, Sequence
from enum import Enum

from attrs import frozen

from nefia.config.compose import engine
from nefia.config.compose.engine import ListedContainer
from nefia.config.compose.project import Project

SLICE_LABEL = "nefia.slice"
START_LABEL = "nefia.start"
"""Tells the containers of one start from those that an earlier one has left."""
PROJECT_LABEL = "com.docker.compose.project"
MADE_BY_COMPOSE = "com.docker.compose.config-hash"
"""The project's label is not enough, since a plain `docker run` gets that from a built image."""
STOP_SECONDS = 30.0
"""How long Docker gets to stop a container, which has its own grace period, or to remove one."""
STEADY_SECONDS = 10.0
"""A container has recovered from a crash after this long. Docker counts the same way."""

_HEALTH = re.compile(r"\((?:health: )?(starting|healthy|unhealthy)\)")
_EXIT_CODE = re.compile(r"(?:Exited|Restarting) \((\d+)\)")


@frozen
class Container:
    id: str
    name: str
    part: str
    """The service of the Compose file to which it belongs."""
    state: str
    """Docker's word, such as `created`, `running`, `restarting`, `paused` or `exited`."""
    health: str = ""
    """`starting`, `healthy`, `unhealthy`, or "" without a health check."""
    exit_code: int | None = None
    start: str = ""
    """The start by nefia that has made it, or "" if somebody else has."""
    is_one_off: bool = False
    """It comes from `docker compose run`."""
    project: str = ""
    number: str = ""
    """Which replica of its part it is."""

    @property
    def is_alive(self) -> bool:
        return self.state in ("running", "restarting", "paused")


def containers_of(project: str, slice_name: str) -> list[Container]:
    """Return a service's containers, also those of a former project name. Raises DockerFailed."""
    found = [*containers_with(PROJECT_LABEL, project), *containers_with(SLICE_LABEL, slice_name)]
    return [*{each.id: each for each in found}.values()]


def containers_with(label: str, value: str) -> list[Container]:
    """Return Compose's containers with a label, whether they run or not. Raises DockerFailed."""
    filters = json.dumps({"label": [f"{label}={value}", MADE_BY_COMPOSE]})
    found = []
    listed = engine.get(list[ListedContainer], "/containers/json", all="true", filters=filters)
    for each in listed or ():
        labels = each.labels
        # The list has these two only in words, and inspecting each container would cost too much.
        health = _HEALTH.search(each.status)
        exit_code = _EXIT_CODE.match(each.status)
        container = Container(
            id=each.id,
            name=min(each.names or [each.id], key=len).lstrip("/"),
            part=labels.get("com.docker.compose.service", ""),
            state=each.state,
            health=health[1] if health else "",
            exit_code=int(exit_code[1]) if exit_code else None,
            start=labels.get(START_LABEL, ""),
            is_one_off=labels.get("com.docker.compose.oneoff") == "True",
            project=labels.get(PROJECT_LABEL, ""),
            number=labels.get("com.docker.compose.container-number", ""),
        )
        found.append(container)
    return found


def forbid_restarts(container: Container) -> None:
    """Keep Docker from starting a container again, as at a boot. Raises DockerFailed."""
    engine.post(f"/containers/{container.id}/update", {"RestartPolicy": {"Name": "no"}})


def stop(container: Container) -> None:
    """Raises DockerFailed."""
    engine.post(f"/containers/{container.id}/stop", seconds=STOP_SECONDS)


def remove(container: Container) -> None:
    """Remove a container, and none of its volumes. Raises DockerFailed."""
    if container.is_alive:
        stop(container)
    engine.delete(f"/containers/{container.id}", seconds=STOP_SECONDS)


def rename(container: Container, name: str) -> None:
    """Raises DockerFailed."""
    engine.post(f"/containers/{container.id}/rename", name=name)


class Severity(Enum):
    PENDING = 1
    """It is not ready yet, or not again after a restart. Docker's health check will decide."""
    AILING = 2
    """It does not work, but may recover."""
    ENDED = 3
    """Nothing will start it again."""


@frozen
class Trouble:
    """Why a project does not work."""

    severity: Severity
    text: str
    container: Container | None = None


class Patience:
    """Decides when a project's trouble is a failure, since a restart may still cure it."""

    def __init__(self, *, ailing: float, pending: float) -> None:
        self._limits = {Severity.PENDING: pending, Severity.AILING: ailing, Severity.ENDED: 0.0}
        self._since: dict[Severity, float] = {}
        """Since when each look has found a trouble that is at least this severe."""

    def is_over(self, trouble: Trouble | None, now: float) -> bool:
        """Note one look. A single one is never enough."""
        reached = [each for each in Severity if trouble and each.value <= trouble.severity.value]
        self._since = {each: self._since.get(each, now) for each in reached}
        return any(now > since + self._limits[each] for each, since in self._since.items())


def worst_trouble(project: Project, containers: Sequence[Container]) -> Trouble | None:
    """Return what is most wrong with the containers of one start, or None if all is well."""
    return max(_troubles(project, containers), key=lambda it: it.severity.value, default=None)


def recent_crash(start: str) -> str:
    """Describe a crash whose container has yet to recover, or return "". Raises DockerFailed.

    Docker's first restarts are so quick that a container in a crash loop mostly looks sound.
    """
    filters = {"event": ["die"], "label": [f"{START_LABEL}={start}"]}
    for each in engine.events(STEADY_SECONDS, filters):
        if each["exitCode"] != "0":
            return f"{each['name']} has just exited with code {each['exitCode']}"
    return ""


def _troubles(project: Project, containers: Sequence[Container]) -> Iterator[Trouble]:
    for name, part in project.parts.items():
        own = [each for each in containers if each.part == name]
        may_exit = project.may_exit(name)
        yield from filter(None, (_trouble_of(each, may_exit=may_exit) for each in own))
        # A prune removes one that has completed. If it has not, its dependents have a trouble.
        if len(own) < part.replicas and not may_exit:
            yield Trouble(Severity.AILING, f"a container of {name} does not exist")


def _trouble_of(container: Container, *, may_exit: bool) -> Trouble | None:
    name = container.name
    match container.state, container.health:
        case "running", "starting":
            return Trouble(Severity.PENDING, f"{name} is not healthy yet", container)
        case "running", "unhealthy":
            return Trouble(Severity.AILING, f"{name} is unhealthy", container)
        case "running", _:
            return None
        case "created", _:
            return Trouble(Severity.PENDING, f"{name} has not started yet", container)
        case "exited", _ if may_exit and container.exit_code == 0:
            return None
        case "exited", _:
            text = f"{name} has exited with code {container.exit_code}"
            if container.exit_code == 0:
                text += ", but only a container that another waits for may exit"
            return Trouble(Severity.ENDED, text, container)
        case "restarting", _:
            text = f"{name} keeps exiting with code {container.exit_code}"
            return Trouble(Severity.AILING, text, container)
        case state, _:
            return Trouble(Severity.AILING, f"{name} is {state}", container)
    raise AssertionError("the last case takes any state")
