"""Finds the facts of this machine under which a valid nefia.yaml would do harm.

Suppose that `postgresql.service` is a service, and leaves its work to a unit that is not. That unit
would start on every node. The file alone does not show it, so `config check`, `init`, `join` and a
push ask the machine, and refuse. Loading the file does not: a daemon must start although its
machine has changed. The daemon then shows the same `MachineFault` in its status, and stops nothing.

A code in `ignore_warnings` accepts such a fact. `virtual_ip.placement` has the fact that takes two
machines to see.
"""

import errno
from collections.abc import Callable, Iterable, Iterator

import trio

from nefia.api.remarks import Fault
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import InvalidConfiguration
from nefia.config import Config, kinds
from nefia.config.confinement import unconfinable
from nefia.config.files.data import data_faults
from nefia.config.validation import check_scripts, hook_links, loopback_names, portal, unfenced
from nefia.config.validation.public_addresses import public_names
from nefia.config.validation.services import open_env_files
from nefia.linux import nftables
from nefia.services import fencing_status, systemd_units
from nefia.services.kinds import kind_of


def weak_fencing(config: Config) -> Iterator[Fault]:
    """Yield a fault for the tunnels and for the virtual IPs, if this kernel has no nftables."""
    in_kernel = [it for it in config.services if kind_of(it).fences is fencing_status.in_kernel]
    if not (in_kernel and config.cluster.enabled and config.cluster.may_lead):
        return
    try:
        nftables.generation()
    except OSError as error:
        if error.errno in (errno.EPERM, errno.EACCES):
            return  # That says nothing of the kernel, and the guard may have more rights.
        why = f"this kernel has no nftables ({error.strerror})"
        for each in in_kernel:
            yield from fencing_status.without_nftables(
                each.kind, config.cluster.raft, why, expires=kind_of(each).expires
            )


def of_services(config: Config) -> Iterator[Fault]:
    """Yield the faults of the tunnels' hooks, the scripts, the listeners and the data."""
    services = config.services if config.cluster.may_lead else ()
    yield from hook_links.missing_links(config.node_id, services)
    yield from check_scripts.script_faults(services)
    yield from portal.unprotected_ports(services)
    yield from kinds.faults_here(services)
    yield from unconfinable(services)
    yield from open_env_files(services)
    yield from unfenced.command_faults(services)
    yield from unfenced.unfenced_starts(services)


CHECKS: tuple[Callable[[Config], Iterable[Fault]], ...] = (
    loopback_names.faults,
    public_names,
    weak_fencing,
    data_faults,
    of_services,
)
"""Each may block. The units are checked apart from these, since systemd is asked asynchronously."""


def of_checks(config: Config) -> list[Fault]:
    """Return what `CHECKS` find. Blocks."""
    return [fault for check in CHECKS for fault in check(config)]


async def of_units(config: Config) -> list[Fault]:
    services = config.services if config.cluster.may_lead else ()
    return [*await systemd_units.faults(services, TrioNodeClock())]


async def find(config: Config) -> list[Fault]:
    """Return all faults. It blocks, so only a command calls it."""
    return [*of_checks(config), *await of_units(config)]


def sentences(config: Config, faults: Iterable[Fault]) -> list[str]:
    """Return a sentence for each fault that the file does not accept."""
    refused = (each for each in faults if each.code() not in config.ignore_warnings)
    return [*dict.fromkeys(f"{each.code()}: {each}" for each in refused)]


def refuse(config: Config, faults: Iterable[Fault]) -> None:
    """Raise InvalidConfiguration if there is a fault that the file does not accept."""
    if found := sentences(config, faults):
        raise InvalidConfiguration("\n".join(found))


def require_none(config: Config, *known: Fault) -> None:
    """Raise InvalidConfiguration for this machine's faults and the `known` ones. Not for Trio."""
    refuse(config, [*trio.run(find, config), *known])
