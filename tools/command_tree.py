"""Reads the commands and their options from the parser, for the man page and the reference."""

from collections.abc import Iterator

import click

from nefia.cli.framework import commands_of
from nefia.cli.root import root

GLOBAL_OPTIONS = frozenset({"config", "state_dir"})
"""The options that every command accepts. A page lists them once."""


def walk(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield a command or group with its full name, and then all below it that are not hidden."""
    if command.hidden:
        return
    yield name, command
    if isinstance(command, click.Group):
        for word, child in commands_of(command).items():
            yield from walk(f"{name} {word}", child)


def global_options() -> list[click.Option]:
    return [option for option in _options(root) if option.name in GLOBAL_OPTIONS]


def own_options(command: click.Command) -> list[click.Option]:
    return [option for option in _options(command) if option.name not in GLOBAL_OPTIONS]


def usage(name: str, command: click.Command) -> str:
    """Return the command with its arguments, such as `nefia tunnel add NAME`."""
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    return " ".join([name, *map(_metavar, arguments)])


def spelling(option: click.Option) -> str:
    """Return the option with its value, such as `--days INTEGER`."""
    names = ", ".join(option.opts + option.secondary_opts)
    return names if option.is_flag else f"{names} {_metavar(option)}"


def constraints(option: click.Option) -> Iterator[str]:
    """Yield as sentences the constraints that `--help` shows in brackets."""
    if isinstance(option.type, click.IntRange):
        least, most = option.type.min, option.type.max
        assert least is not None, f"{option.name} has no minimum"
        yield f"At least {least}." if most is None else f"From {least} to {most}."
    if option.required:
        yield "Required."


def _options(command: click.Command) -> list[click.Option]:
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def _metavar(parameter: click.Parameter) -> str:
    if parameter.metavar:
        return parameter.metavar
    if isinstance(parameter.type, click.Choice):
        return "|".join(map(str, parameter.type.choices))
    if isinstance(parameter, click.Argument):
        name = str(parameter.name).upper()
        return name if parameter.required else f"[{name}]"
    return parameter.type.name.upper().replace(" RANGE", "")
