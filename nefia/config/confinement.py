"""Decides which commands are *confined*: they can write no lasting data that they do not declare.

Otherwise a shop with SQLite would answer from an empty database after a failover. A command is
confined unless one of these holds:

* It has none of the three keys, and ran before the upgrade. nginx or Redis would start, and fail
  only later. Status asks for a key, and a change of its settings needs one.
* The machine has no Landlock. A key then has to show that somebody has thought of the data.
* It runs under `nefia dev`, whose nodes share one disk.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator

from attrs import evolve

from nefia.api.remarks.confinement import CannotConfine, DataIsNoDirectory, DataNotDeclared
from nefia.api.remarks.remark import MachineFault
from nefia.config.schema.service_base import Origin, ServiceBase
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind
from nefia.linux import landlock

DEVELOPMENT_MARK = "development"
"""`nefia dev` puts a file of this name into the state directory of each of its nodes."""
_REFUSED_WRITE = re.compile(
    r"permission|denied|EACCES|EROFS|EXDEV|cross-device|read.?only|\bwrit"
    r"|(unable to|not|n't) (open|create)",
    re.IGNORECASE,
)
"""Landlock answers with EACCES or EXDEV. SQLite and others put that into their own words."""


def with_development_mark(config: Config) -> Config:
    """Tell the commands if this is a node of `nefia dev`."""
    if not (config.services and os.path.exists(config.state_dir / DEVELOPMENT_MARK)):
        return config
    services = [
        evolve(each, is_in_development=True) if isinstance(each, CommandConfig) else each
        for each in config.services
    ]
    return evolve(config, services=tuple(services))


def is_confined(command: CommandConfig) -> bool:
    if command.is_in_development or _is_old_and_undeclared(command):
        return False
    return not landlock.why_unavailable()


def failure_hint(command: CommandConfig, error: str) -> str:
    """Return a clause for an error that may come from a refused write, or ""."""
    if not (_REFUSED_WRITE.search(error) and is_confined(command)):
        return ""
    return "; if a write was refused, name its directory in data, shared_data or accept_local_data"


def undeclared_data(command: CommandConfig) -> Iterator[DataNotDeclared]:
    if _is_old_and_undeclared(command):
        yield DataNotDeclared(command.name)


def compared_confinement(command: CommandConfig) -> dict[str, object]:
    """A node that was added without `join` takes an old command for new. That must be drift."""
    if not _is_undeclared(command):
        return {}
    return {"lacks a data key, and ran before the upgrade": command.origin is not Origin.NEW}


def check_changed_commands(config: Config) -> Iterator[Finding]:
    for number, command in services_of_kind(config, CommandConfig):
        if _is_undeclared(command) and command.origin is Origin.CHANGED:
            yield Finding(
                (f"services[{number}]",),
                f"{command.name} has other settings than before the upgrade, so it must say where "
                f"its data is; {DataNotDeclared.advice}",
            )


def replacing_old_commands(running: Config, pushed: Config) -> Iterator[str]:
    """A new command may be an old one with another name and other settings, and is confined."""
    names = {each.name for each in pushed.services}
    gone = [it.name for it in _without_data_key(running) if it.origin is not Origin.NEW]
    gone = [name for name in gone if name not in names]
    known = {each.name for each in running.services}
    for each in _without_data_key(pushed):
        if gone and each.origin is Origin.NEW and each.name not in known:
            yield (
                f"{each.name} may be {gone[0]} under another name, so it must say where its data "
                f"is; {DataNotDeclared.advice}"
            )


def _without_data_key(config: Config) -> list[CommandConfig]:
    return [it for it in config.services if isinstance(it, CommandConfig) and not it.has_data_key]


def unconfinable(services: Iterable[ServiceBase]) -> Iterator[MachineFault]:
    """Yield a fault for each command that this machine cannot confine as it must. Blocks."""
    for command in (each for each in services if isinstance(each, CommandConfig)):
        # `nefia data accept` has looked at the paths of the other two keys.
        for path in filter(os.path.isfile, command.declared.accept_local_data):
            yield DataIsNoDirectory(command.name, path)
        needs_landlock = command.origin is Origin.NEW and _is_undeclared(command)
        if needs_landlock and (reason := landlock.why_unavailable()):
            yield CannotConfine(command.name, reason)


def _is_old_and_undeclared(command: CommandConfig) -> bool:
    return _is_undeclared(command) and command.origin is not Origin.NEW


def _is_undeclared(command: CommandConfig) -> bool:
    return not (command.has_data_key or command.is_in_development)
