"""Clears away the containers that would spoil a project's start.

`docker compose up --force-recreate` replaces the containers of the project's current parts, and
hands their anonymous volumes on. It leaves all others, which keep their names, and which Docker may
start again while the slice is open. No volume is ever deleted.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from nefia.config.compose.project import Project
from nefia.services.compose import containers
from nefia.services.compose.containers import Container


def clear(project: Project, slice_name: str) -> None:
    """Blocks. Raises DockerFailed."""
    current = []
    for each in containers.containers_of(project.name, slice_name):
        if each.is_one_off or each.state == "removing":
            continue
        if each.project == project.name and each.part in project.parts:
            current.append(each)
        else:
            containers.remove(each)
    for each in [*_doubles(current)]:
        containers.remove(each)
        current.remove(each)
    part_by_name = {part.container_name: name for name, part in project.parts.items()}
    for each in current:
        # Its name has gone to another part, whose container Compose may make first.
        if part_by_name.get(each.name, each.part) != each.part:
            containers.rename(each, f"{each.id[:12]}_former")


def _doubles(current: Iterable[Container]) -> Iterator[Container]:
    """Yield the second container that an interrupted start has left for a replica.

    Compose creates the new container under a temporary name, removes the old one, and renames the
    new one. One always stays, whatever its name is, since it holds the anonymous volumes.
    """
    replicas = defaultdict(list)
    for each in current:
        replicas[each.part, each.number].append(each)
    for same in replicas.values():
        never_started = [each for each in same if each.state == "created"]
        yield from never_started[1:] if never_started == same else never_started
