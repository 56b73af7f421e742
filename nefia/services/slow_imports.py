"""Imports ahead of time what the services import late, because few nodes need it."""

from collections.abc import Iterable
from importlib import import_module

from nefia.config import ServiceConfig
from nefia.services.kinds import kind_of


def import_slow_modules(services: Iterable[ServiceConfig]) -> None:
    """Import what these services need. Call it in a thread, or it stalls a leader's heartbeats."""
    for each in services:
        if each.is_external:
            import_module("nefia.services.guard_client.client")
        if module := kind_of(each).slow_module:
            import_module(module)
