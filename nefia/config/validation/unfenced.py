"""Finds the commands, hooks, checks and units whose work would run outside their fence.

Containers belong to their engine, and other units to systemd, so killing a service's processes
leaves them running. The search is best effort, with the limits of `config.scripts`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator

from nefia.api.remarks.remark import KeyMissing, MachineFault
from nefia.api.remarks.unfenced import (
    AddressNotRemoved,
    CommandIsAlsoUnit,
    ContainersNotFenced,
    ScriptLeavesFence,
    UnitLeavesFence,
    UnitNotFenced,
)
from nefia.base.search_path import SearchPath
from nefia.config import units
from nefia.config.environment import search_path
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.schema.service_base import Origin, ServiceBase
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.schema.top_level import Config
from nefia.config.scripts import scripts_of
from nefia.config.validation import reactor
from nefia.config.validation.findings import Finding

STARTING_KEYS = ("before_start", "run", "on_promote")
CHECKING_KEYS = ("ready", "check")
"""A check often repairs what it finds, as in `systemctl is-active a || systemctl start a`."""

_OPTIONS = r"(?:[ \t]+-[^\s;&|]+(?:[ \t]+[^-\s;&|][^\s;&|]*)?){0,20}"
_STARTS_CONTAINERS = re.compile(
    rf"(?<![\w.-])(?:docker|podman|nerdctl)(?:-compose|{_OPTIONS}[ \t]+(?:compose|container))?"
    rf"{_OPTIONS}[ \t]+(?:run|start|restart|up)(?![\w./-])"
)
_FOREGROUND_RUN = re.compile(rf"[ \t]run\b(?!{_OPTIONS}[ \t]+(?:--detach|-[it]*d[itpve]*)\b)")
_REMOTE = re.compile(r"(?<![\w.])ssh[ \t][^;&|\n]*")
_STARTS_UNIT = re.compile(
    r"""(?<![\w.-])(?:
        systemctl(?:[ \t]+-\S+)*[ \t]+(?:start|restart|reload-or-restart)
      | systemctl(?=[^;&|\n]*[ \t]--now\b)(?:[ \t]+-\S+)*[ \t]+(?:re)?enable
      | (?:(?:service|invoke-rc\.d)[ \t]+|/etc/init\.d/)[^\s;&|]+[ \t]+(?:re)?start
    )(?![\w./-])""",
    re.VERBOSE,
)
"""A restart also starts a unit that is stopped. `try-restart` and `reload` do not."""
_ADDS_ADDRESS = re.compile(r"(?<![\w.-])ip(?:[ \t]+-\S+)*[ \t]+a(?:ddr|ddress)? +(?:add|replace)\b")
_SYSTEMD_RUN = re.compile(r"(?<![\w.-])systemd-run[ \t]")
_DETACHED_SYSTEMD_RUN = re.compile(rf"{_SYSTEMD_RUN.pattern}(?!.*(?:--wait|--pipe))")
_IN_OWN_CGROUP = re.compile(r"\bpodman\b[^;&|\n]*--cgroups[= ](?:split|disabled)\b")
"""A Quadlet's command. Its container stays in the unit's cgroup, and so inside the fence."""
_OWN_INIT_SCRIPT = re.compile(r"^(/etc/init\.d/\S+).*")
"""An init script that systemd calls runs its program itself, in the unit's cgroup."""
_MENTION = re.compile(
    r"""(?<![^\s;&|(/])(?:echo|printf|logger|which|type|command[ ]-v)[ \t]
    (?:'[^'\n]*'|"(?:(?!\$\()[^"`\n])*"|[^;&|()`'"\n])*+(?!\|[^|])""",
    re.VERBOSE,
)
"""A command that only prints or looks up its arguments, and that feeds no pipe."""


def check_starts(config: Config) -> Iterator[Finding]:
    """Refuse a command that itself starts containers or a unit.

    Its scripts are a fact of the machine, since an edit must not keep the daemon from starting.
    """
    for number, service in enumerate(config.services):
        if service.origin is Origin.CARRIED_OVER:
            continue
        for key, line in _unaccepted_lines(service):
            for fault in _faults(service, key, _MENTION.sub("", line)):
                yield Finding((f"services[{number}].{key}",), str(fault))


def in_new_services(config: Config) -> Iterator[KeyMissing]:
    """Yield the faults for which commands refuse this machine's scripts. Blocks."""
    for service in config.services if config.cluster.may_lead else ():
        if service.origin is not Origin.CARRIED_OVER:
            yield from unfenced_starts(service)


def unfenced_starts(service: ServiceBase) -> Iterator[KeyMissing]:
    """Yield a fault for each command that starts such things, or whose scripts do. Blocks."""
    for key, line in _unaccepted_lines(service):
        yield from _faults(service, key, _with_scripts(line, search_path(service, key)))


def command_faults(
    services: Iterable[ServiceBase], *, is_fresh: bool = True
) -> Iterator[MachineFault]:
    """Yield the faults that even a command from before the upgrade has. Blocks.

    Unless it `is_fresh`, an earlier answer of systemd may be used.
    """
    commands = [it for it in services if isinstance(it, CommandConfig) and not it.accept_unfenced]
    if not commands:
        return
    show = units.show if is_fresh else units.show_recent
    loaded = show("*.service", "Id", "ExecStart", "WorkingDirectory", *units.GATING)
    ungated = [*filter(units.runs_ungated, loaded)]
    for command in commands:
        search = search_path(command, "run")
        for script in scripts_of(" ".join(command.run), search):
            for place, line in script.lines():
                if _SYSTEMD_RUN.search(_MENTION.sub("", line)):
                    yield ScriptLeavesFence(command.name, place)
        for shown in ungated:
            if _runs_the_same(shown, " ".join(command.run), search):
                yield CommandIsAlsoUnit(command.name, shown["Id"])


def unit_faults(shown: units.Shown) -> Iterator[UnitLeavesFence]:
    """Yield a fault for each key of a unit that starts such things, or whose scripts do. Blocks."""
    for key in units.STARTING_KEYS:
        lines = [_OWN_INIT_SCRIPT.sub(r"\1", it) for it in units.command_lines(shown[key])]
        text = "\n".join(_with_scripts(line, units.search_path(shown)) for line in lines)
        # A step that waits for systemd-run has ended before the unit's real work begins.
        systemd_run = _SYSTEMD_RUN if key == "ExecStart" else _DETACHED_SYSTEMD_RUN
        if _STARTS_CONTAINERS.search(_IN_OWN_CGROUP.sub("", text)):
            yield UnitLeavesFence(shown["Id"], key, "containers")
        elif systemd_run.search(text) or _STARTS_UNIT.search(text):
            yield UnitLeavesFence(shown["Id"], key, "another unit")


def left_by_handler(shown: units.Shown) -> str:
    """Return what a oneshot unit leaves running, as `UnitLeavesFence.what`, or "". Blocks."""
    lines = (line for key in units.STARTING_KEYS for line in units.command_lines(shown[key]))
    return _left_by("\n".join(_with_scripts(line, units.search_path(shown)) for line in lines))


def _left_by(commands: str) -> str:
    """Return what brief commands, such as a check, leave running on this machine, or "".

    A container in the foreground is a probe or a job, which ends by itself.
    """
    local = _REMOTE.sub("", commands)
    if _STARTS_CONTAINERS.search(_FOREGROUND_RUN.sub(" ;", local)):
        return "containers"
    if _STARTS_UNIT.search(local) or _DETACHED_SYSTEMD_RUN.search(local):
        return "another unit"
    return ""


def _with_scripts(line: str, search: SearchPath) -> str:
    """Return the commands of a line and of its scripts."""
    scripts = (each.commands() for each in scripts_of(line, search))
    return _MENTION.sub("", "\n".join([line, *scripts]))


def _unaccepted_lines(service: ServiceBase) -> Iterator[tuple[str, str]]:
    if service.accept_unfenced:
        return
    for key in (*STARTING_KEYS, *CHECKING_KEYS):
        if argv := getattr(service, key, ()):
            yield key, " ".join(argv)
    if isinstance(service, ReactorConfig):
        for key, words in reactor.command_lines(service):
            yield key, " ".join(words)


def _faults(service: ServiceBase, key: str, commands: str) -> Iterator[KeyMissing]:
    if key not in STARTING_KEYS:  # A check, or a Reactor's `exec`.
        left = _left_by(commands)
        if left == "containers":
            yield ContainersNotFenced(service.name, key)
        elif left:
            yield UnitNotFenced(service.name, key)
        return
    if isinstance(service, HookConfig) and not service.on_demote and _ADDS_ADDRESS.search(commands):
        yield AddressNotRemoved(service.name)
    if _STARTS_CONTAINERS.search(commands):
        yield ContainersNotFenced(service.name, key)
    # An `on_demote` is no fence: it may run late, and an enabled unit starts at a standby's boot.
    leaves_unit = _STARTS_UNIT.search(commands)
    # For `run`, systemd-run is refused even if the service ran before.
    systemd_run = _SYSTEMD_RUN if key == "before_start" else _DETACHED_SYSTEMD_RUN
    leaves_transient_unit = key != "run" and systemd_run.search(commands)
    if leaves_unit or leaves_transient_unit:
        yield UnitNotFenced(service.name, key)


def _runs_the_same(shown: units.Shown, line: str, search: SearchPath) -> bool:
    of_unit = units.search_path(shown)
    directories = {os.path.realpath(it.directory) for it in (search, of_unit) if it.directory}
    if len(directories) > 1:
        return False  # `npm start` is another program in each directory.
    own = _with_full_path(line, search)
    return any(
        _with_full_path(it, of_unit) == own for it in units.command_lines(shown["ExecStart"])
    )


def _with_full_path(line: str, search: SearchPath) -> tuple[str, str]:
    program, _, arguments = line.partition(" ")
    return os.path.realpath(search.find(program) or program), arguments
