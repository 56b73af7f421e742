"""Notes on a project that can run, but probably not as it was meant to."""

from collections.abc import Iterator

from nefia.base.text import format_duration, parse_duration
from nefia.config.compose.project import Project
from nefia.config.schema.compose import ComposeConfig


def notes_on(service: ComposeConfig, project: Project) -> Iterator[str]:
    needed = max(_stop_seconds(project, part) for part in project.parts)
    if needed >= service.stop_timeout and not service.is_worker:
        yield (
            f"The containers of {service.name} may take {format_duration(needed)} to stop, one "
            f"after the other, but are killed after {format_duration(service.stop_timeout)}. Give "
            "the service a longer stop_timeout."
        )


def _stop_seconds(project: Project, name: str) -> float:
    """Compose stops a part before those that it depends on, and refuses a cycle among them."""
    part = project.parts[name]
    later = (each for each in part.depends_on if each in project.parts)
    own = 0 if project.may_exit(name) else parse_duration(part.stop_grace_period)
    return own + max((_stop_seconds(project, each) for each in later), default=0)
