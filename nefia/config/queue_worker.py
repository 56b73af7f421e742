"""Recognizes a service that runs `nefia queue work`, and works out how long stops may take.

Such a *worker* is configured as an ordinary `kind: command`. But it must report its last tasks to
the cluster before it exits, so its stop gets extra time.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise, takewhile
from os.path import basename
from typing import Protocol

from nefia.base.text import format_duration
from nefia.config.schema.services import CommandConfig, ServiceConfig

RETURN_SECONDS = 1.0
"""What a stopping worker needs to stop its last commands, and to report on their tasks."""


class _Stoppable(Protocol):
    @property
    def stop_timeout(self) -> float: ...


def planned_stop_seconds(service: _Stoppable) -> float:
    """Return how long a planned stop of any service may take before it is killed.

    A worker's tasks may use the whole `stop_timeout`. A task that ends in the last moment must
    still be acknowledged, or the next leader would repeat it.
    """
    if launcher_of_worker(service):
        return service.stop_timeout + RETURN_SECONDS
    return service.stop_timeout


def describe_stops(services: Sequence[ServiceConfig]) -> str:
    """Say for how long the stops of these services, one after the other, can delay a move."""
    seconds = {each.name: planned_stop_seconds(each) for each in services}
    parts = ", ".join(f"{name} {format_duration(each)}" for name, each in seconds.items())
    total = format_duration(sum(seconds.values()))
    text = f"The services' stops can hold up a switchover for {total} ({parts})."
    if any(map(launcher_of_worker, services)):
        text += " A failure that moves the services ends the wait for the workers' jobs."
    return text


def is_queue_worker(argv: Sequence[str]) -> bool:
    """Return whether `argv` runs the worker directly. A wrapper may not pass SIGTERM on."""
    if ("queue", "work") not in pairwise(argv):
        return False
    return basename(argv[0]) == "nefia" or tuple(argv[1:3]) == ("-m", "nefia")


def wraps_queue_worker(argv: Sequence[str]) -> bool:
    """Return whether this runs the worker through another program, such as `env` or `sh -c`."""
    return "nefia queue work" in " ".join(argv) and not is_queue_worker(argv)


def launcher_of_worker(service: object) -> str | None:
    """Return the program by which a service runs the worker, or None for any other service."""
    if isinstance(service, CommandConfig) and is_queue_worker(service.run):
        return service.run[0]
    return None


def works_for_own_daemon(service: object) -> bool:
    """Return whether a service runs the worker, and names no configuration file for it."""
    if not (isinstance(service, CommandConfig) and is_queue_worker(service.run)):
        return False
    own_words = takewhile(lambda word: word != "--", service.run)  # The rest is the task's command.
    has_option = any(word.partition("=")[0] == "--config" for word in own_words)
    return not (has_option or dict(service.env).get("NEFIA_CONFIG"))
