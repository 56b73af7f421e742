"""Walks the tree of commands."""

import click

from nefia.cli.framework import commands_of
from nefia.cli.root import root


def leaves(command: click.Command = root, path: str = "") -> dict[str, click.Command]:
    if not isinstance(command, click.Group):
        return {path.strip(): command}
    found = (leaves(each, f"{path} {name}") for name, each in commands_of(command).items())
    return {name: leaf for each in found for name, leaf in each.items()}
