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
    """Check the configuration file."""


@config.command()
@click.argument("file", required=False, type=click.Path())
@pass_setup
def check(setup: Setup, file: str | None) -> None:
    """Validate nefia.yaml, or FILE, as the daemon does when it starts."""
    from nefia.config.validation.reactor import advice
    from nefia.config.validation.virtual_ips import unusual_addresses

    if file is not None:
        setup.config = file
    config = setup.load()
    line(f"{config.path} is correct.")
    note_lacking(config)
    for sentence in (*advice(config), *unusual_addresses(config)):
        note(sentence)


def note_lacking(config: Config) -> None:
    """Note missing programs, files and interfaces. They may appear later, so they are no errors."""
    from nefia.config.schema.services import AddressConfig
    from nefia.config.validation.programs import lacking, missing_hook_files

    if missing := lacking(config):
        note(
            f"The services need programs that this machine does not have: {', '.join(missing)}. "
            "Install them before this node becomes the leader."
        )
    if missing := missing_hook_files(config):
        note(
            f"A tunnel's hooks read files that this machine does not have: {', '.join(missing)}. "
            "Copy them from another node before this node becomes the leader."
        )
    addresses = [each for each in config.services if isinstance(each, AddressConfig)]
    named = {name for each in addresses for name in (each.interface, each.flows_interface) if name}
    if absent := {name for name in named if not _has_interface(name)}:
        note(
            "The services name interfaces that this machine does not have now: "
            f"{', '.join(sorted(absent))}. See ip link."
        )


def _has_interface(name: str) -> bool:
    """Look up an interface by netlink, which unlike `socket` also finds altnames."""
    from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink

    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return netlink.find_link(name) is not None
