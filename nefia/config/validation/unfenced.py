"""Finds the commands, hooks, checks and units whose work would run outside their fence.

Containers belong to their engine, and other units to systemd, so killing a service's processes
leaves them running. What runs through `ssh` is another machine's business. The search is best
effort, with the limits of `config.scripts`.
"""

import os
import re
from collections.abc import Iterable, Iterator, Sequence

from nefia.api.remarks.remark import Fault, MachineFault
from nefia.api.remarks.unfenced import (
    IN_COMMAND_LINE,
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
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.schema.top_level import Config
from nefia.config.scripts import scripts_of, without_remote
from nefia.config.validation import reactor
from nefia.config.validation.findings import Finding

STARTING_KEYS = ("migrate", "before_start", "run", "on_promote")
CHECKING_KEYS = ("ready", "check")
"""A check often repairs what it finds, as in `systemctl is-active a || systemctl start a`."""

_OPTIONS = r"(?:[ \t]+-[^\s;&|]+(?:[ \t]+[^-\s;&|][^\s;&|]*)?){0,20}"
_STARTS_CONTAINERS = re.compile(
    rf"(?<![\w.-])(?:docker|podman|nerdctl)(?:-compose|{_OPTIONS}[ \t]+(?:compose|container))?"
    rf"{_OPTIONS}[ \t]+(?:run|start|restart|up)(?![\w./-])"
)
_FOREGROUND_RUN = re.compile(rf"[ \t]run\b(?!{_OPTIONS}[ \t]+(?:--detach|-[it]*d[itpve]*)\b)")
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
        for key, argv in _unaccepted(service):
            for fault in _faults(service, key, _local_line(argv), IN_COMMAND_LINE):
                yield Finding((f"services[{number}].{key}",), str(fault))


def unfenced_starts(services: Iterable[ServiceBase]) -> Iterator[Fault]:
    """Yield a fault for each command that starts such things, or whose scripts do. Blocks.

    Of several lines that do the same, the fault names the first.
    """
    for service in services:
        for key, argv in _unaccepted(service):
            first: dict[str, Fault] = {}
            for place, command in _commands(argv, search_path(service, key)):
                for fault in _faults(service, key, command, place):
                    first.setdefault(fault.code(), fault)
            yield from first.values()


def command_faults(
    services: Iterable[ServiceBase], *, is_fresh: bool = True
) -> Iterator[MachineFault]:
    """Yield a fault for each command whose program runs as a unit. Blocks.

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
        for place, line in _in_scripts(command.run, search):
            if _SYSTEMD_RUN.search(line):
                yield ScriptLeavesFence(command.name, place)
        for shown in ungated:
            if _runs_the_same(shown, " ".join(command.run), search):
                yield CommandIsAlsoUnit(command.name, shown["Id"])


def unit_faults(shown: units.Shown) -> Iterator[UnitLeavesFence]:
    """Yield a fault for each key of a unit that starts such things, or whose scripts do. Blocks."""
    for key in units.STARTING_KEYS:
        # A step that waits for systemd-run has ended before the unit's real work begins.
        systemd_run = _SYSTEMD_RUN if key == "ExecStart" else _DETACHED_SYSTEMD_RUN
        for place, command in _commands_of_unit(shown, key):
            if _STARTS_CONTAINERS.search(_IN_OWN_CGROUP.sub("", command)):
                yield UnitLeavesFence(shown["Id"], key, "containers", place)
                break
            if systemd_run.search(command) or _STARTS_UNIT.search(command):
                yield UnitLeavesFence(shown["Id"], key, "another unit", place)
                break


def left_by_handler(shown: units.Shown) -> tuple[str, str] | None:
    """Return what a oneshot unit leaves running and where, as `UnitLeavesFence` has it. Blocks."""
    for key in units.STARTING_KEYS:
        for place, command in _commands_of_unit(shown, key):
            if left := _left_by(command):
                return left, place
    return None


def _left_by(command: str) -> str:
    """Return what a brief command, such as a check, leaves running, or "".

    A container in the foreground is a probe or a job, which ends by itself.
    """
    if _STARTS_CONTAINERS.search(_FOREGROUND_RUN.sub(" ;", command)):
        return "containers"
    if _STARTS_UNIT.search(command) or _DETACHED_SYSTEMD_RUN.search(command):
        return "another unit"
    return ""


def _commands_of_unit(shown: units.Shown, key: str) -> Iterator[tuple[str, str]]:
    for line in units.command_lines(shown[key]):
        yield from _commands(_OWN_INIT_SCRIPT.sub(r"\1", line).split(), units.search_path(shown))


def _commands(argv: Sequence[str], search: SearchPath) -> Iterator[tuple[str, str]]:
    """Yield the place and the text of what a command line and its scripts run on this machine."""
    yield IN_COMMAND_LINE, _local_line(argv)
    yield from _in_scripts(argv, search)


def _in_scripts(argv: Sequence[str], search: SearchPath) -> Iterator[tuple[str, str]]:
    for script in scripts_of(_without_ssh(argv), search, only_local=True):
        for place, command in script.local_commands():
            yield place, _MENTION.sub("", command)


def _local_line(argv: Sequence[str]) -> str:
    return _MENTION.sub("", _without_ssh(argv))


def _without_ssh(argv: Sequence[str]) -> str:
    """Return a command as one line. If its program is `ssh`, no shell reads that line here."""
    if argv and os.path.basename(argv[0]) == "ssh":
        return ""
    return without_remote(" ".join(argv))


def _unaccepted(service: ServiceBase) -> Iterator[tuple[str, Sequence[str]]]:
    """Yield each of a service's commands after its key, unless it has `accept_unfenced`."""
    if service.accept_unfenced:
        return
    for key in (*STARTING_KEYS, *CHECKING_KEYS):
        if argv := getattr(service, key, ()):
            yield key, argv
    if isinstance(service, ReactorConfig):
        yield from reactor.command_lines(service)


def _faults(service: ServiceBase, key: str, command: str, place: str) -> Iterator[Fault]:
    if key not in STARTING_KEYS:  # A check, or a Reactor's `exec`.
        left = _left_by(command)
        if left == "containers":
            yield ContainersNotFenced(service.name, key, place)
        elif left:
            yield UnitNotFenced(service.name, key, place)
        return
    if isinstance(service, HookConfig) and not service.on_demote and _ADDS_ADDRESS.search(command):
        yield AddressNotRemoved(service.name, place)
    if _STARTS_CONTAINERS.search(command):
        yield ContainersNotFenced(service.name, key, place)
    # An `on_demote` is no fence: it may run late, and an enabled unit starts at a standby's boot.
    leaves_unit = _STARTS_UNIT.search(command)
    # For `run`, systemd-run has a fault of its own.
    systemd_run = _SYSTEMD_RUN if key in ("migrate", "before_start") else _DETACHED_SYSTEMD_RUN
    leaves_transient_unit = key != "run" and systemd_run.search(command)
    if leaves_unit or leaves_transient_unit:
        yield UnitNotFenced(service.name, key, place)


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
