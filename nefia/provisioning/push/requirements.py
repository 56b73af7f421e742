"""Finds what pushed services need and this machine lacks, although the files are valid.

An example is a program that is not installed, or an interface that does not exist. Such an
*obstacle* would make a leader ineligible, so the push would cause a failover.
"""

import os
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path

import trio
from attrs import evolve

from nefia.api.remarks import Fault
from nefia.api.remarks.data import DataLeft
from nefia.base.errors import Conflict
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.text import listed
from nefia.config import Config
from nefia.config.data_places import Place, layout_of
from nefia.config.kinds import problems
from nefia.config.push.draft import Draft
from nefia.config.push.plan import missing_files
from nefia.config.service_files import files_in_keys
from nefia.config.validation.cluster import why_restart_needed
from nefia.config.validation.ownership import check_ownership
from nefia.node.monitors.virtual_ip_networks import misplaced
from nefia.node.node import Node
from nefia.node.placement.member_health import Attachment
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.services import machine_faults
from nefia.services.checks import network
from nefia.services.systemd_units import why_cannot_run
from nefia.services.virtual_ip import placement
from nefia.services.virtual_ip.interfaces import missing_interfaces
from nefia.state.cluster.data import Layout, left_behind, record_of
from nefia.state.queue.facts import is_scheduled

REDIRECT_SECONDS = 2.0
"""How long a push waits for a running service to answer its new check."""


def new_obstacles(
    running: Config,
    pushed: Config,
    missing: Sequence[str],
    edited: Container[Path] = (),
    faults: Iterable[Fault] = (),
) -> list[str]:
    """Return the obstacles that `pushed` adds. `missing` is what its validation has found.

    An obstacle that the node has already must not block a push that fixes something else. But the
    operator edits files in place, so a fault in the `edited` files is new although it is on disk.
    `faults` were found in the pushed files, whose trial copies are gone by now.
    """
    known = {
        *missing_files(running),
        *problems(running.services),
        *missing_interfaces(running.services),
    }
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
    if os.geteuid() == 0:
        # Loading the plan could not see the PATH in an `env_file` that the push brings.
        found += [f"{each.keys[0]}: {each.message}" for each in check_ownership(pushed)]
    after = [*faults, *machine_faults.of_checks(pushed)]
    found += _added(pushed, machine_faults.of_checks(running), after)
    hint = "first add the service to this node's file, with its own interface"
    interfaces = [each for each in missing_interfaces(pushed.services) if each not in known]
    return found + [f"{each}; {hint}" for each in interfaces]


def _added(pushed: Config, before: Container[Fault], after: Iterable[Fault]) -> list[str]:
    return machine_faults.sentences(pushed, (each for each in after if each not in before))


async def why_new_units_cannot_run(running: Config, pushed: Config) -> str:
    """Return why this machine must not or could not run the units of `pushed`, or ""."""
    if _units_of(pushed) == _units_of(running):
        return ""
    before = await machine_faults.of_units(running)
    if faults := _added(pushed, before, await machine_faults.of_units(pushed)):
        return "\n".join(faults)
    return await why_cannot_run(sorted(_units_of(pushed) - _units_of(running)))


def require_one_link(
    config: Config, node: Node, by_node: Mapping[str, Sequence[Attachment]]
) -> None:
    """Raise InvalidConfiguration if the push would put a virtual IP on another link on a server."""
    known = [fault for _, fault in misplaced(node.member_health)]
    machine_faults.refuse(config, (it for it in placement.compared(by_node) if it not in known))


def require_accepted(node: Node, places: Mapping[str, Sequence[Place]], local: Layout) -> None:
    """Raise Conflict if a service would have to wait for `nefia data accept`."""
    for name, left in left_behind(node.machine.service_lease, layout_of(places), local).items():
        fault = DataLeft(name, *min(left.items()))
        hint = f"{fault.plain_remedy()} To undo only its code, edit its files and push them"
        raise Conflict(fault.fact(), hint=hint)
    holders = {}
    for place in (each for its in places.values() for each in its):
        record = record_of(node.machine.service_lease, place.path)
        if record is None or record.is_left or record.is_shared != place.is_shared:
            raise Conflict(
                f"the cluster does not know where {place.path} is",
                hint="if this node has the data, run nefia data accept",
            )
        if not (record.is_shared or record.is_void):
            holders[record.holder] = f"{place.path} is on {record.holder}"
    if len(holders) > 1:
        raise Conflict(
            f"{listed([*holders.values()])}, but all data of a cluster has one holder",
            hint="move one of them, as docs/guides/data.md describes",
        )


def require_holders(node: Node, drafted: Draft, absent: Container[str]) -> None:
    """Raise Conflict if a migration is due, and the node with its service's data is down."""
    for name in drafted.migrating:
        if drafted.changes is not None and name not in drafted.services:
            continue
        for place in drafted.places.get(name, ()):
            record = record_of(node.machine.service_lease, place.path)
            if record and record.holder in absent:
                raise Conflict(
                    f"migrate of {name} cannot run, since {record.holder} has {place.path} and "
                    "is not reachable",
                    hint=f"start {record.holder}, and push again",
                )


def require_free_queues(node: Node, drafted: Draft) -> None:
    """Raise Conflict if a new schedule would take the tasks of a queue for its runs."""
    for name in drafted.scheduled:
        task = node.machine.last_run(name)
        if task and not is_scheduled(task) and name not in node.machine.schedules.records:
            raise Conflict(
                f"the runs of {name} would be tasks in the queue {name}, which has other tasks, "
                f"such as {task.id}",
                hint="rename the service. If nothing uses that queue any more, remove its tasks "
                f"instead, with nefia queue remove --queue {name} --state {task.state.value}",
            )


def _units_of(config: Config) -> set[str]:
    return {unit for service in config.services for unit in service.units}


async def redirects_of(outside: Surroundings, node: Node, pushed: Config) -> dict[str, str]:
    """Send the pushed `check_http` of each service that runs here, and return its redirects.

    Below feature level 13 there are none, since no push could add `check_headers`.
    """
    found: dict[str, str] = {}

    async def ask(name: str, url: str, headers: Iterable[tuple[str, str]]) -> None:
        if location := (await network.check_http(url, headers)).redirect:
            found[name] = location

    if node.replica.feature_level < LEVEL_OF_0_12:
        return found
    running = {each.name for each in node.services.status() if each.state == "running"}
    with outside.move_on_after(REDIRECT_SECONDS):
        async with trio.open_nursery() as nursery:
            for each in pushed.services:
                if each.check_http and each.name in running:
                    nursery.start_soon(ask, each.name, each.check_http, each.check_headers)
    return found
