"""Finds what pushed services need and this machine lacks, although the files are valid.

An example is a program that is not installed, or an interface that does not exist. Such an
*obstacle* would make a leader ineligible, so the push would cause a failover.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from pathlib import Path

from attrs import evolve

from nefia.config import Config, ServiceConfig
from nefia.config.environment import with_usable_env_file
from nefia.config.kinds import problems
from nefia.config.push.plan import lacking
from nefia.config.schema.keys import values_of
from nefia.config.service_files import files_in_keys
from nefia.config.validation.cluster import why_restart_needed
from nefia.config.validation.ownership import unsafe_paths
from nefia.services.systemd_units import why_cannot_run
from nefia.services.virtual_ip.interfaces import missing_interfaces


def new_obstacles(
    running: Config, pushed: Config, missing: Sequence[str], edited: Container[Path] = ()
) -> list[str]:
    """Return the obstacles that `pushed` adds. `missing` is the result of `lacking` for `pushed`.

    An obstacle that the node has already must not block a push that fixes something else. But the
    operator edits files in place, so a fault in the `edited` files is new although it is on disk.
    """
    known = {*lacking(running), *missing_interfaces(running.services)}
    edited_services = [
        service
        for service in running.services
        if any(path in edited for path in files_in_keys([service]))
    ]
    known -= {*problems(edited_services)}
    found = [each for each in missing if each not in known]
    # The files may have longer timeouts, but those apply only after a restart.
    if why := why_restart_needed(evolve(running, services=pushed.services)):
        found.append(why)
    found += map(str, unsafe_paths(_added_or_changed(running, pushed)))
    hint = "first add the service to this node's file, with its own interface"
    interfaces = [each for each in missing_interfaces(pushed.services) if each not in known]
    return found + [f"{each}; {hint}" for each in interfaces]


def _added_or_changed(running: Config, pushed: Config) -> list[ServiceConfig]:
    def settings(service: ServiceConfig) -> dict[str, object]:
        """The paths in a pushed configuration are those of its trial copy."""
        return {key: value for key, value in values_of(service) if not isinstance(value, Path)}

    before = [settings(with_usable_env_file(each)) for each in running.services]
    return [each for each in pushed.services if settings(each) not in before]


async def why_new_units_cannot_run(running: Config, pushed: Config) -> str:
    """Return why this machine could not run a systemd unit that `pushed` adds, or ""."""
    added = _units_of(pushed) - _units_of(running)
    if not added:
        return ""
    return await why_cannot_run(sorted(added))


def _units_of(config: Config) -> set[str]:
    return {unit for service in config.services for unit in service.units}
