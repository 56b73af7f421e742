"""`nefia mcp serve`: the cluster as tools for agents."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Literal

import click

from nefia.base.errors import NotFound
from nefia.cli.framework import Group, Setup, pass_setup


@click.group(cls=Group)
def mcp() -> None:
    """The Model Context Protocol, for agents."""


@mcp.command()
@click.option("--read-only", is_flag=True, help="Neither list nor perform what changes anything.")
@click.option(
    "--tool-names",
    "names",
    type=click.Choice(["dotted", "underscore"]),
    default="dotted",
    show_default=True,
    help="nefia.cluster.status, or nefia_cluster_status for clients that reject dots.",
)
@pass_setup
def serve(setup: Setup, read_only: bool, names: Literal["dotted", "underscore"]) -> None:
    """Speak MCP on stdin and stdout, and ask the daemon for what an agent wants."""
    if find_spec("mcp") is None:
        raise NotFound(
            "this nefia was installed without what MCP needs",
            hint="install it again as nefia[mcp]: in its checkout, pipx install --force '.[mcp]' "
            "or uv tool install '.[mcp]'",
        )
    from nefia.cli.mcp.tools import serve  # it takes a second to import

    serve(setup, read_only=read_only, names=names)
