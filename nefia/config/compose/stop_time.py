"""Works out how long a project's containers may take to stop, by their grace periods."""

from collections.abc import Iterator

from nefia.base.text import format_duration, parse_duration
from nefia.config.compose.project import Project
from nefia.config.queue_worker import planned_stop_seconds
from nefia.config.schema.compose import ComposeConfig

DOCKER_SECONDS = 10.0
"""What Compose and Docker themselves need during a stop on a busy machine."""


def stop_seconds(service: ComposeConfig, project: Project) -> float:
    """Return after how long a planned stop kills the project.

    Compose enforces the grace periods. But if Docker hangs, a switchover waits until this limit, so
    the limit is no longer than the project needs.
    """
    longest = planned_stop_seconds(service)
    if service.is_worker:
        return longest
    return min(max(needed_seconds(project) + DOCKER_SECONDS, service.stop_timeout), longest)


def needed_seconds(project: Project) -> float:
    """Return the time that the project's file asks for."""
    return max(_seconds_from(project, part) for part in project.parts)


def notes_on(service: ComposeConfig, project: Project) -> Iterator[str]:
    needed = needed_seconds(project)
    limit = stop_seconds(service, project)
    if needed >= limit and not service.is_worker:
        advice = "" if service.own_stop_seconds else " Take the service's stop_timeout out."
        yield (
            f"The containers of {service.name} may take {format_duration(needed)} to stop, one "
            f"after the other, but are killed after {format_duration(limit)}.{advice}"
        )


def _seconds_from(project: Project, name: str) -> float:
    """Compose stops a part before those that it depends on, and refuses a cycle among them."""
    part = project.parts[name]
    later = (each for each in part.depends_on if each in project.parts)
    own = 0 if project.may_exit(name) else parse_duration(part.stop_grace_period)
    return own + max((_seconds_from(project, each) for each in later), default=0)
