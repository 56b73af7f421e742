"""Declares what the settings of each kind of service mean: their checks, commands and files.

A `wireguard` service, for example, names a wg-quick file, whose hooks run programs and read key
files. Validation, `config push`, `backup` and the search for drift all need to know such things.
They ask `kind_of`, and have no case for each kind themselves.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import assert_never

from attrs import field, frozen

from nefia.api.remarks.remark import MachineFault
from nefia.config import units
from nefia.config.queue_worker import undeclared_workers
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.services import (
    CONNTRACK_PROGRAMS,
    AddressConfig,
    CommandConfig,
    HookConfig,
    ServiceConfig,
    WireguardConfig,
)
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation import (
    compose,
    portal,
    public_addresses,
    reactor,
    schedules,
    services,
    unit_data,
    virtual_ips,
    wireguard,
)
from nefia.config.validation.findings import Check
from nefia.config.validation.unfenced import check_starts


@frozen(kw_only=True)
class ConfigKind:
    """What one service needs beyond its keys. Its functions may read files.

    As a default, `tuple` stands for a function that yields nothing.
    """

    checks: tuple[Check, ...] = ()
    """Each runs once, however many services have this kind."""
    host_checks: tuple[Check, ...] = ()
    """The checks of files and programs, which a witness does not need."""
    advice: Callable[[Config], Iterable[str]] = lambda config: ()
    """Yields notes on settings that are valid but rarely intended."""
    machine_faults: Callable[[Sequence[ServiceConfig]], Iterable[MachineFault]] = lambda _: ()
    """Yields the facts of this machine under which it would do harm, given all services."""
    token_file: Path | None = None
    """The file whose deleted tokens a rollback must not bring back."""
    compared_as: Mapping[str, object] = field(factory=dict)
    """Values that replace or join its own in the search for drift, by key. A changed default must
    compare equal to the former one, or a rolling upgrade would show drift."""
    command_lines: Callable[[], Iterable[tuple[str, Sequence[str]]]] = tuple
    """Yields each command that the service may run indirectly, after the key that leads to it."""
    start_scripts: Callable[[], Iterable[tuple[str, str]]] = tuple
    """Yields each line of bash that a start runs, after its stage, such as `PostUp`."""
    files_read: Callable[[], Iterable[str]] = tuple
    """Yields the files that those commands read, which every node needs."""
    compared_files: Callable[[], Iterable[str]] = tuple
    """Yields the absolute paths of further files and directories that the service only reads, such
    as a read-only mount. A push compares those that it does not copy (`push.uncopied`)."""
    with_named_files: Callable[[Callable[[str], bool]], ServiceBase] | None = None
    """Returns the service with further `own_files`: those that its files name, and whose paths pass
    the given test."""
    code_files: Callable[[], Iterable[str]] = tuple
    """Yields the absolute paths of the files that say what it runs, such as its unit's file. A push
    compares them too, and no planned move goes to a node that has another version."""
    script_files: Mapping[str, Path] = field(factory=dict)
    """The files that contain commands, by key. Only root may change them, and all nodes must have
    the same."""
    root_only_files: Mapping[str, Sequence[Path]] = field(factory=dict)
    """Further files that decide what root runs, by key. They need not exist."""
    obstacles: Callable[[Config], tuple[Sequence[str], Sequence[str]]] = lambda config: ((), ())
    """Returns the mistakes that only another program can find, and what this machine lacks for the
    service. A daemon must start without that program, so only the commands ask."""
    images: Callable[[], Iterable[tuple[str, object]]] = tuple
    """Yields each container image that is here, with a value that is equal for equal images."""
    unbuilt: Callable[[Collection[str]], Iterable[str]] = lambda changed: ()
    """Yields a sentence for each image that is older than its sources among the given paths."""
    programs: Iterable[str] = ()
    """The programs that nefia runs for it, and that may be installed later."""
    problems: Callable[[], Iterable[str]] = tuple
    """Yields what the service lacks on this machine. A push is then refused, and status warns."""
    data_directory: Callable[[str, bool], str | None] = lambda name, creates: name
    """Returns the directory behind a name in `data` or `shared_data`, or None if there is nothing
    to verify. The second argument says whether a missing volume is created."""
    has_own_root: bool = False
    """Its programs see another file system than the machine's, so a link leads elsewhere."""
    own_stop_limit: Callable[[], float] | None = None
    """Returns the seconds that its unit or its Compose file allows for its stop."""
    may_mount: bool = False
    """Its start may mount or create a directory that a later service works in."""
    prepares_machine: bool = False
    """Its start makes what any later service may need, such as an address or a schema."""
    needs_only_kernel: bool = False
    """The kernel alone can fence the service, so a short stop budget is enough."""


def kind_of(service: ServiceConfig) -> ConfigKind:
    """Return the declaration of a service's kind."""
    if type(service) is ServiceBase:  # The placeholder for a section with a mistake.
        return ConfigKind()
    match service:
        case CommandConfig():
            return ConfigKind(
                checks=(services.check_commands, schedules.check_keys, schedules.check_queues),
                code_files=partial(services.code_files, service),
                prepares_machine=bool(service.migrate or service.before_start),
            )
        case HookConfig():
            return ConfigKind(
                code_files=partial(services.code_files, service),
                may_mount=True,
                prepares_machine=True,
            )
        case WireguardConfig():
            return ConfigKind(
                host_checks=(wireguard.check_tunnels,),
                advice=wireguard.advice,
                command_lines=partial(wireguard.command_lines, service),
                start_scripts=partial(wireguard.start_scripts, service),
                files_read=partial(wireguard.files_read, service),
                script_files={"config": service.config},
                prepares_machine=True,
            )
        case AddressConfig():
            return ConfigKind(
                checks=virtual_ips.CHECKS,
                host_checks=(virtual_ips.check_container,),
                advice=virtual_ips.unusual_addresses,
                programs=CONNTRACK_PROGRAMS if service.flows else (),
                prepares_machine=True,
                needs_only_kernel=True,
            )
        case SystemdConfig():
            return ConfigKind(
                checks=(services.check_units,),
                host_checks=(services.check_container, unit_data.check_declared),
                code_files=partial(units.files_of, service.unit),
                own_stop_limit=partial(units.own_stop_limit, service.unit),
                may_mount=True,
            )
        case ComposeConfig():
            return ConfigKind(
                host_checks=(compose.check_host, compose.check_declared),
                compared_as={"accept_local_data": service.declared.accept_local_data},
                advice=compose.advice,
                with_named_files=partial(compose.with_named_files, service),
                compared_files=partial(compose.compared_files, service),
                root_only_files={"file": tuple(map(Path, service.own_files))},
                obstacles=partial(compose.obstacles, service),
                images=partial(compose.images, service),
                unbuilt=partial(compose.unbuilt, service),
                data_directory=partial(compose.data_directory, service),
                own_stop_limit=partial(compose.own_stop_limit, service),
                has_own_root=True,
            )
        case ReactorConfig():
            return ConfigKind(
                checks=(reactor.check_single_reactor, reactor.check_rules),
                host_checks=(reactor.check_reactor_files,),
                advice=reactor.advice,
                machine_faults=partial(public_addresses.of_reactor, service),
                token_file=service.token_file,
                command_lines=partial(reactor.command_lines, service),
                code_files=partial(reactor.code_files, service),
            )
        case PortalConfig():
            return ConfigKind(
                checks=(portal.check_portal,),
                compared_as=portal.compared_recheck(service),
                problems=partial(portal.problems, service),
            )
        case _:
            assert_never(service)


def checks_of(config: Config) -> list[Check]:
    """Return the checks of the kinds that are configured."""
    kinds = [*map(kind_of, config.services)]
    checks = [check_starts, *(check for kind in kinds for check in kind.checks)]
    if config.cluster.may_lead:
        checks += [check for kind in kinds for check in kind.host_checks]
    return list(dict.fromkeys(checks))


def problems(configs: Iterable[ServiceConfig]) -> list[str]:
    """Return what the services lack on this machine, beyond programs. Blocks."""
    return [each for service in configs for each in kind_of(service).problems()]


def faults_here(configs: Sequence[ServiceConfig]) -> Iterator[MachineFault]:
    """Yield the `machine_faults` of these services. Blocks."""
    for service in configs:
        yield from kind_of(service).machine_faults(configs)


def advice(config: Config) -> Iterator[str]:
    """Yield notes on settings that are valid but rarely intended."""
    for advise in dict.fromkeys(kind_of(each).advice for each in config.services):
        yield from advise(config)
    yield from undeclared_workers(config.services)


def portal_hosts(config: Config) -> list[str]:
    return [each.host for each in config.services if isinstance(each, PortalConfig)]
