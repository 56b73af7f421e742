"""Finds what pushed services need and this machine lacks, although the files are valid.

A leader that lacked it would become ineligible, so the push would cause a failover.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from pathlib import Path

from attrs import evolve

from nefia.config import Config
from nefia.config.kinds import problems
from nefia.config.push.plan import lacking
from nefia.config.service_files import files_in_keys
from nefia.config.validation.cluster import why_restart_needed
from nefia.services.systemd_units import why_cannot_run
from nefia.services.virtual_ip.interfaces import missing_interfaces


def new_obstacles(
    running: Config, pushed: Config, missing: Sequence[str], edited: Container[Path] = ()
) -> list[str]:
    """Return the obstacles that `pushed` adds. `missing` is what it is `lacking`.

    An obstacle that the node has already must not block a push that fixes something else. A
    fault of the `edited` files is new although it is on disk, since the operator edits in place.
    """
    known = {*lacking(running), *missing_interfaces(running.services)}
    changed = [s for s in running.services if any(p in edited for p in files_in_keys([s]))]
    known -= {*problems(changed)}
    found = [each for each in missing if each not in known]
    # The files may have longer timeouts, but those apply only after a restart.
    if why := why_restart_needed(evolve(running, services=pushed.services)):
        found.append(why)
    hint = "first add the service to this node's file, with its own interface"
    return found + [f"{e}; {hint}" for e in missing_interfaces(pushed.services) if e not in known]


async def why_new_units_cannot_run(running: Config, pushed: Config) -> str:
    """Return why this machine could not run a systemd unit that `pushed` adds, or ""."""
    old, new = ({unit for s in c.services for unit in s.units} for c in (running, pushed))
    return await why_cannot_run(sorted(new - old)) if new - old else ""
