"""Recognizes a service that runs `nefia queue work`, which nefia treats as a part of itself."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from os.path import basename

from nefia.config.schema.services import CommandConfig, ServiceConfig


def is_queue_worker(argv: Sequence[str]) -> bool:
    """Return whether this is the command itself. A wrapper may not pass SIGTERM on."""
    if ("queue", "work") not in pairwise(argv):
        return False
    return basename(argv[0]) == "nefia" or tuple(argv[1:3]) == ("-m", "nefia")


def wraps_queue_worker(argv: Sequence[str]) -> bool:
    """Return whether this runs the worker through another program, such as `env` or `sh -c`."""
    return "nefia queue work" in " ".join(argv) and not is_queue_worker(argv)


def launcher_of_worker(service: ServiceConfig) -> str | None:
    """Return the program by which a service runs the worker, or None for any other service."""
    if isinstance(service, CommandConfig) and is_queue_worker(service.run):
        return service.run[0]
    return None
