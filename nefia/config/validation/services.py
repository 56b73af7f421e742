"""Checks of services in general: names, commands, environments, units and accounts."""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from urllib.parse import urlsplit
lazy import grp
lazy import pwd

from attrs import fields

from nefia.api.remarks.hooks import EnvFileWritable
from nefia.base.container import is_container
from nefia.config.environment import search_path
from nefia.config.schema.service_base import HEADER_NAME, SET_BY_NEFIA, ServiceBase
from nefia.config.schema.services import CommandConfig, ProgramBase
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.schema.top_level import Config
from nefia.config.scripts import code_of
from nefia.config.validation import reactor
from nefia.config.validation.findings import Finding, duplicates, services_of_kind
from nefia.config.variables import unexpanded

QUEUE_WORKER_SIGNALS = ("TERM", "INT", "HUP")
"""The signals on which `nefia queue work` finishes its tasks."""


def check_names(config: Config) -> Iterator[Finding]:
    names = [service.name for service in config.services]
    for number, first in duplicates(enumerate(names)).items():
        yield Finding(
            (f"services[{number}].name",),
            f'"{names[number]}" is also the name of services[{first}]',
        )


def check_requires(config: Config) -> Iterator[Finding]:
    """A service may require only those that start before it, so none can wait in a circle."""
    in_order = sorted(config.services, key=lambda each: not each.is_vital)
    names = [each.name for each in in_order]
    for number, service in enumerate(config.services):
        key = f"services[{number}].requires"
        earlier = names[: names.index(service.name)]
        for name in service.requires or ():
            if name in earlier:
                continue
            if name not in names:
                remedy = f"write one of {', '.join(earlier)}" if earlier else "take it out"
                yield Finding((key,), f'"{name}" is not the name of a service; {remedy}')
            elif name == service.name:
                yield Finding((key,), f'"{name}" is this service itself; take it out')
            elif not in_order[names.index(name)].is_vital:
                yield Finding((key,), f'"{name}" starts last, wherever it is listed; take it out')
            else:
                yield Finding((key,), f'"{name}" starts later; list it before {service.name}')


def check_commands(config: Config) -> Iterator[Finding]:
    for number, service in services_of_kind(config, CommandConfig):
        if not service.run:
            key = f"services[{number}].run"
            yield Finding((key,), "is empty; write the program and its arguments")
        if service.works_on_queue and service.stop_signal not in QUEUE_WORKER_SIGNALS:
            yield Finding(
                (f"services[{number}].stop_signal",),
                "would kill nefia queue work in the middle of its tasks; leave it out",
            )


def open_env_files(services: Iterable[ServiceBase]) -> Iterator[EnvFileWritable]:
    """Yield a fault for an environment file that is open to all, since it can set LD_PRELOAD."""
    for service in services:
        with suppress(OSError):
            if (path := service.environment_file) and os.stat(path).st_mode & stat.S_IWOTH:
                yield EnvFileWritable(service.name, path)


def code_files(service: ProgramBase) -> Iterator[str]:
    for key in ("migrate", "before_start", "run", "on_promote", "on_demote"):
        yield from code_of(" ".join(getattr(service, key, ())), search_path(service, key))


def check_eligibility(config: Config) -> Iterator[Finding]:
    """Find settings of an eligibility check in a service that has no such check.

    `can_run_failures` is allowed there, since earlier releases have accepted it.
    """
    checks = ("can_run", "can_run_tcp", "can_run_http")
    defaults = {"can_run_successes": 1, "can_run_weight": 0, "can_run_is_role": False}
    for number, service in enumerate(config.services):
        for name, default in defaults.items():
            if getattr(service, name) != default and not service.has_can_run:
                yield Finding(
                    tuple(f"services[{number}].{key}" for key in (name, *checks)),
                    f"has no effect without an eligibility check; add {' or '.join(checks)}",
                )


def check_role(config: Config) -> Iterator[Finding]:
    first = next((each for each in config.services if each.can_run_is_role), None)
    for number, service in enumerate(config.services):
        key = f"services[{number}].can_run_is_role"
        if not service.can_run_is_role:
            if service.role_grace != fields(ServiceBase).role_grace.default:
                yield Finding(
                    (f"services[{number}].role_grace", key),
                    "has no effect without a role; add can_run_is_role: true",
                )
        elif service.can_run_weight:
            yield Finding((key,), "cannot be combined with a weight; remove can_run_weight")
        elif _hosts_asked_by(service) & {ip for each in config.services for ip in each.ips}:
            yield Finding(
                (key,),
                "has a check that asks a virtual IP, so all nodes would get the leader's answer; "
                "ask 127.0.0.1 instead",
            )
        elif first is not None and service is not first:
            yield Finding(
                (key,),
                f"is set for {first.name} too, but all services move together and can follow only "
                "one role; remove the role and its check from one of the two",
            )


def _hosts_asked_by(service: ServiceBase) -> set[str | None]:
    urls = service.can_run_http, service.can_run_tcp and f"//{service.can_run_tcp}"
    return {urlsplit(url).hostname for url in urls if url}


def check_validators(config: Config) -> Iterator[Finding]:
    for number, service in enumerate(config.services):
        if service.validate and not service.all_files:
            keys = (f"services[{number}].validate", f"services[{number}].files")
            yield Finding(keys, "has no effect without files; name the files that it checks")


def check_headers(config: Config) -> Iterator[Finding]:
    for number, service in enumerate(config.services):
        key = f"services[{number}].check_headers"
        if service.check_headers and not service.check_http:
            yield Finding((key,), "has no effect without check_http; add that, or leave this out")
        for name, _ in service.check_headers:
            if not HEADER_NAME.fullmatch(name):
                message = "is not a header name; use letters, digits and hyphens"
                yield Finding((f"{key}.{name}",), message)


def check_environments(config: Config) -> Iterator[Finding]:
    for number, service in enumerate(config.services):
        for name, _ in service.env:
            key = f"services[{number}].env.{name}"
            if not (name.isascii() and name.isidentifier()):
                message = "write letters, digits and underscores that do not begin with a digit"
                yield Finding((key,), f"is not a variable's name; {message}")
            elif name in SET_BY_NEFIA:
                yield Finding((key,), "is set by nefia; write another name")
        for key, message in unexpanded(service):
            yield Finding((f"services[{number}].{key}",), message)


def check_units(config: Config) -> Iterator[Finding]:
    repeats = duplicates(
        (number, each.unit) for number, each in services_of_kind(config, SystemdConfig)
    )
    for number, first in repeats.items():
        yield Finding((f"services[{number}].unit",), f"is already used by services[{first}]")


def check_container(config: Config) -> Iterator[Finding]:
    for number, _ in services_of_kind(config, SystemdConfig):
        if is_container():
            yield Finding(
                (f"services[{number}].unit",),
                "nefia runs in a container, from where it can neither start nor fence a systemd "
                "unit; use kind: command, or install nefia on the machine itself",
            )


def _accounts(config: Config) -> Iterator[tuple[str, tuple[str | None, str | None]]]:
    """Yield the key of each service and Reactor command, with its user and group."""
    for number, service in enumerate(config.services):
        yield f"services[{number}]", service.account
    yield from reactor.accounts(config)


def check_accounts(config: Config) -> Iterator[Finding]:
    """Check that the users and groups of the services exist."""
    for key, (user, group) in _accounts(config):
        for name, value, look_up in (("user", user, pwd.getpwnam), ("group", group, grp.getgrnam)):
            try:
                if value is not None:
                    look_up(value)
            except KeyError:
                message = f'"{value}" is not a {name} of this machine; create it, or write another'
                yield Finding((f"{key}.{name}",), message)


def check_no_accounts(config: Config) -> Iterator[Finding]:
    """Refuse `user` and `group` for a daemon that is not root, and so cannot change to them."""
    for key, account in _accounts(config):
        for name, value in zip(("user", "group"), account, strict=True):
            if value is not None:
                message = (
                    "needs a daemon that runs as root; leave it out, or run the daemon as root"
                )
                yield Finding((f"{key}.{name}",), message)
