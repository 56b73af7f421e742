"""Checks of the commands that have a `schedule`."""

from collections.abc import Iterator

from attrs import fields

from nefia.config.queue_worker import queues_in_command
from nefia.config.schema.keys import values_of
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind

OF_SCHEDULE = ("zone", "time_limit", "max_attempts")


def check_keys(config: Config) -> Iterator[Finding]:
    for number, service in services_of_kind(config, CommandConfig):
        for key in () if service.schedule else OF_SCHEDULE:
            if getattr(service, key) != getattr(fields(CommandConfig), key).default:
                yield Finding(
                    (f"services[{number}].{key}", f"services[{number}].schedule"),
                    "has no effect without a schedule; add one, or take this key out",
                )


def check_queues(config: Config) -> Iterator[Finding]:
    """A scheduled job would take another worker's tasks for its runs, and the other way round."""
    for number, service in services_of_kind(config, CommandConfig):
        if not service.schedule:
            continue
        if service.is_queue_worker:
            yield Finding(
                (f"services[{number}].run", f"services[{number}].schedule"),
                "is nefia queue work, which never ends; with a schedule, write only the job's "
                "own command",
            )
        elif key := next((key for key, it in _used_queues(config) if it == service.name), None):
            yield Finding(
                (f"services[{number}].name", key),
                f'"{service.name}" is also the queue of its runs, which {key} uses for other '
                "tasks; rename the service",
            )


def _used_queues(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the queues that the file gives to workers or to the Reactor, each after its key."""
    for queue in config.worker_socket.claim:
        yield "worker_socket.claim", queue
    for number, service in enumerate(config.services):
        prefix = f"services[{number}]."
        for queue in () if service.cron else getattr(service, "queues", ()):
            yield f"{prefix}queues", queue
        for key, value in values_of(service, prefix):
            if key.endswith(".queue"):
                yield key, str(value)
        for value in queues_in_command(service):
            yield f"{prefix}run", value
