"""Finds the health checks that cannot pass within `start_timeout`.

Docker first runs a check one `interval` after the start. With `interval: 5m`, as many images have
it, the start of a sound project would time out on every machine.
"""

from collections.abc import Iterator
from functools import cache

from nefia.base.text import format_duration, parse_duration
from nefia.config.compose import engine
from nefia.config.compose.project import Project
from nefia.config.schema.compose import ComposeConfig

DEFAULT_INTERVAL = 30.0
DEFAULT_START_INTERVAL = 5.0
NANOSECONDS = 1e9


def late_checks(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Yield a sentence if the project cannot be healthy in time. Raises DockerFailed."""

    @cache
    def started_after(name: str) -> float:
        """Compose refuses a cycle among the dependencies."""
        times = [0.0]
        for other, dependency in project.parts[name].depends_on.items():
            if other in project.parts:
                waits = dependency.condition == "service_healthy"
                times.append(healthy_after(other) if waits else started_after(other))
        return max(times)

    @cache
    def healthy_after(name: str) -> float:
        return started_after(name) + _first_check(project, name)

    lasting = [name for name in project.parts if not project.may_exit(name)]
    last = max(lasting, key=healthy_after, default=None)
    if last and healthy_after(last) >= service.start_timeout:
        yield (
            f"{last} of {service.name} cannot be healthy sooner than "
            f"{format_duration(healthy_after(last))} after the start, since Docker waits one "
            "interval before a first health check, but the start_timeout is "
            f"{format_duration(service.start_timeout)}; give the healthcheck a shorter interval, "
            "or the service a longer start_timeout"
        )


def _first_check(project: Project, name: str) -> float:
    """Return the seconds from a container's start to its first check, or 0 if it has none."""
    own = project.parts[name].healthcheck
    image = engine.image(project.image_of(name))
    inherited = image.config.healthcheck if image and image.config else None
    inherited = inherited or engine.ImageHealthCheck()
    test = own.test or inherited.test
    if own.disable or not test or test[0] == "NONE" or not project.parts[name].replicas:
        return 0
    if parse_duration(own.start_period) or inherited.start_period:
        seconds = parse_duration(own.start_interval) or inherited.start_interval / NANOSECONDS
        return seconds or DEFAULT_START_INTERVAL
    return parse_duration(own.interval) or inherited.interval / NANOSECONDS or DEFAULT_INTERVAL
