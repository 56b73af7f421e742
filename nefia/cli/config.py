"""`nefia config`: check nefia.yaml."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

import click

from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.output import line, note

if TYPE_CHECKING:
    from nefia.config import Config


@click.group(cls=Group)
def config() -> None:
    """The configuration file."""


@config.command()
@click.argument("file", required=False, type=click.Path())
@pass_setup
def check(setup: Setup, file: str | None) -> None:
    """Check nefia.yaml, or FILE, as the daemon does at its start."""
    from nefia.config.validation.reactor import advice

    if file is not None:
        setup.config = file
    config = setup.load()
    line(f"{config.path} is correct.")
    note_lacking(config)
    for sentence in advice(config):
        note(sentence)


def note_lacking(config: Config) -> None:
    """Programs, scripts and interfaces are a machine's own, and may come later: no mistakes."""
    from nefia.config.schema.services import AddressConfig
    from nefia.config.validation.programs import lacking

    if missing := lacking(config):
        note(
            f"The services run what this machine does not have yet: {', '.join(missing)}. Install "
            "it before this node leads."
        )
    addresses = [each for each in config.services if isinstance(each, AddressConfig)]
    named = {name for each in addresses for name in (each.interface, each.flows_interface) if name}
    if absent := {name for name in named if not _has_interface(name)}:
        note(
            "The services name interfaces that this machine does not have now: "
            f"{', '.join(sorted(absent))}. See ip link."
        )


def _has_interface(name: str) -> bool:
    """`name` may be an altname, which only netlink looks up."""
    from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink

    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return netlink.find_link(name) is not None
