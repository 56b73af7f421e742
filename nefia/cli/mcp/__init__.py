"""`nefia mcp serve`: the cluster as MCP tools for AI agents.

`tools` has the tools, `models` their schemas, `server` the MCP server, and `runbook` its prompt.
"""

from importlib.util import find_spec
from typing import Literal

import click

from nefia.base.errors import NotFound
from nefia.cli.framework import Group, Setup, pass_setup


@click.group(cls=Group)
def mcp() -> None:
    """Offer the cluster to AI agents over the Model Context Protocol."""


@mcp.command()
@click.option("--read-only", is_flag=True, help="Offer only the tools that change nothing.")
@click.option(
    "--no-membership",
    is_flag=True,
    help="Do not offer init, add_peer and remove_peer.",
)
@click.option(
    "--add-devices",
    "adds_devices",
    is_flag=True,
    help="Also offer tunnel.add, with which the agent lets a person's device into the VPN.",
)
@click.option(
    "--tool-names",
    "names",
    type=click.Choice(["dotted", "underscore"]),
    default="dotted",
    show_default=True,
    help="nefia.cluster.status, or nefia_cluster_status for clients that reject dots.",
)
@pass_setup
def serve(
    setup: Setup,
    read_only: bool,
    no_membership: bool,
    adds_devices: bool,
    names: Literal["dotted", "underscore"],
) -> None:
    """Run an MCP server on stdin and stdout, whose tools query and manage the cluster."""
    if find_spec("mcp") is None:
        raise NotFound(
            "nefia was installed without MCP support",
            hint="reinstall it as nefia[mcp]: in its checkout, run pipx install --force '.[mcp]' "
            "or uv tool install '.[mcp]'",
        )
    from nefia.cli.mcp.server import build, serve  # It takes a second to import.

    setup.via = "MCP"
    serve(
        build(
            setup,
            read_only=read_only,
            no_membership=no_membership,
            adds_devices=adds_devices,
            names=names,
        )
    )
