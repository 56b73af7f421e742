"""`nefia` itself, and the commands that stand alone."""

from __future__ import annotations

import click

from nefia import __version__
from nefia.cli.framework import Root, Setup, pass_setup
from nefia.cli.output import line

MAX_DEV_NODES = 9

MODULES = frozenset(
    {
        "bench",
        "cert",
        "cluster",
        "config",
        "drill",
        "event",
        "mcp",
        "queue",
        "service",
        "session",
        "snapshot",
        "tunnel",
        "watch",
    }
)
"""Commands in modules of this package with their names: a call needs one of them at most."""


@click.group(cls=Root, modules=MODULES)
@click.version_option(__version__, message="nefia %(version)s")
def root() -> None:
    """Active-passive high availability for an operator's daemon."""


@root.command()
@pass_setup
def daemon(setup: Setup) -> int:
    """Run this node."""
    config = setup.load()
    from nefia.daemon.runtime import start

    return start(config)


@root.command(cls=click.Command, hidden=True)
@pass_setup
def guard(setup: Setup) -> None:
    """Run the guard of this node's services, as systemd does (nefia-guard.service).

    Without it, the daemon starts a guard by itself.
    """
    from nefia.cli.guard import become_guard

    become_guard(setup)


@root.command()
@click.option(
    "--nodes", type=click.IntRange(1, MAX_DEV_NODES), default=3, show_default=True, metavar="N"
)
@click.option("--directory", type=click.Path(), help="Where to keep it. Else it is temporary.")
@click.option("--tls", is_flag=True, help="With TLS between the nodes of a new one.")
def dev(nodes: int, directory: str | None, tls: bool) -> int:
    """Run a whole cluster on this machine, to try nefia out."""
    from nefia.cli.dev import main

    return main(nodes, directory, tls=tls)


@root.command()
def version() -> None:
    """Print the version and the build id."""
    from nefia.base.build import build_id

    line(f"nefia {__version__} (build {build_id()})")


@root.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print what makes SHELL complete nefia's commands: eval "$(nefia completion bash)"."""
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None, shell
    source = kind(root, {}, "nefia", "_NEFIA_COMPLETE").source()
    # For fish, click's own would cut a description at its first comma.
    source = source.replace('string split ","', 'string split --max 1 ","')
    # For zsh, it would know only at the first Tab that it is autoloaded, and lose the second.
    line(source.replace("$zsh_eval_context[-1] == loadautofunc", "$funcstack[1] == _nefia"))
