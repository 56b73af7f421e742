"""Decides which commands are *confined*: they can write no lasting data that they do not declare.

Otherwise a shop with SQLite would answer from an empty database after a failover. Every command is
confined, unless the machine has no Landlock, or it runs under `nefia dev`, whose nodes share one
disk.
"""

import os
import pwd
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePath
from typing import TypeGuard

from attrs import evolve

from nefia.api.remarks.confinement import CannotConfine, DataIsNoDirectory, HomeNotDeclared
from nefia.api.remarks.remark import MachineFault
from nefia.config.compared import real_paths
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.service_base import SCRATCH, ServiceBase
from nefia.config.schema.services import CommandConfig, ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.linux import landlock

DEVELOPMENT_MARK = "development"
"""`nefia dev` puts a file of this name into the state directory of each of its nodes."""
OF_KERNEL = ("/dev", "/proc")
"""Some system accounts have their home there, which keeps no files."""
_REFUSED_WRITE = re.compile(
    r"permission|denied|EACCES|EROFS|EXDEV|cross-device|read.?only|\bwrit"
    r"|(unable to|not|n't) (open|create)",
    re.IGNORECASE,
)
"""Landlock answers with EACCES or EXDEV. SQLite and others put that into their own words."""


def with_development_mark(config: Config) -> Config:
    """Tell the commands and the portal if this is a node of `nefia dev`."""
    if not (config.services and os.path.exists(config.state_dir / DEVELOPMENT_MARK)):
        return config
    services = [
        evolve(each, is_in_development=True)
        if isinstance(each, CommandConfig | PortalConfig)
        else each
        for each in config.services
    ]
    return evolve(config, services=tuple(services))


def is_confined(command: CommandConfig) -> bool:
    return not (command.is_in_development or landlock.why_unavailable())


def may_be_confined(service: ServiceBase) -> bool:
    return isinstance(service, CommandConfig)


def is_section_confined(section: Mapping[str, object]) -> bool:
    """Return `is_confined` for the keys of a service of any kind."""
    if section.get("kind") != "command" or section.get("is_in_development"):
        return False
    return not landlock.why_unavailable()


def failure_hint(command: CommandConfig, error: str) -> str:
    """Return a clause for an error that may come from a refused write, or ""."""
    if not (_REFUSED_WRITE.search(error) and is_confined(command)):
        return ""
    return "; if a write was refused, name its directory in data, shared_data or accept_local_data"


def unconfinable(services: Iterable[ServiceBase]) -> Iterator[MachineFault]:
    """Yield a fault for each command that this machine cannot confine as it must. Blocks."""
    for command in (each for each in services if isinstance(each, CommandConfig)):
        # `nefia data accept` has looked at the paths of the other two keys.
        for path in filter(os.path.isfile, command.declared.accept_local_data):
            yield DataIsNoDirectory(command.name, path)
        if command.is_in_development:
            continue
        if reason := landlock.why_unavailable():
            yield CannotConfine(command.name, reason)
        yield from _open_home(command)


def _open_home(command: CommandConfig) -> Iterator[HomeNotDeclared]:
    """Programs keep keys and databases in `~` without being told to, and nothing would fail."""
    try:
        account = pwd.getpwnam(command.user) if command.user else pwd.getpwuid(os.geteuid())
    except KeyError:
        return
    home = account.pw_dir
    is_open = _is_below(home, SCRATCH) and not _is_below(home, OF_KERNEL) and os.path.isdir(home)
    if is_open and not _is_below(home, command.declared.places):
        yield HomeNotDeclared(command.name, account.pw_name, home)


def may_have_own_rules(service: ServiceConfig) -> TypeGuard[CommandConfig]:
    """Return whether `directories_with_own_rule` can find anything. It does not block."""
    return isinstance(service, CommandConfig) and bool(service.accept_local_data)


def directories_with_own_rule(command: CommandConfig) -> list[str]:
    """Return the directories in `accept_local_data` that only their own rule opens. Blocks.

    Landlock's rule sticks to the directory of the command's start. So if such a directory is
    replaced or mounted later, each write there is refused. The command cannot do that itself, since
    it cannot write to the parent. Any other directory may be replaced without harm.
    """
    if not is_confined(command):
        return []
    opened = (*SCRATCH, *command.declared.places)
    return [
        path
        for path in command.declared.accept_local_data
        if not _is_below(os.path.dirname(os.path.realpath(path)), opened)
    ]


def _is_below(path: str, directories: Iterable[str]) -> bool:
    real = PurePath(os.path.realpath(path))
    return any(real.is_relative_to(each) for each in real_paths(directories, beside=[path]))
