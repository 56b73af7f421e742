"""The top-level `nefia` group, and the commands that belong to no other group."""

import os
import sys
from collections.abc import Sequence

import click
lazy from click.shell_completion import CompletionItem

from nefia import __version__
from nefia.cli.framework import LazyCommands, Root, Setup, pass_setup
from nefia.cli.options import streaming
from nefia.cli.output import is_data, note, show
from nefia.features import command_places

MAX_DEV_NODES = 9
HEADINGS = {
    "Get started": ("dev", "setup", "daemon"),
    "See what is going on": ("status", "why", "members", "watch"),
    "Manage the VPN": ("tunnel", "person", "portal"),
    "Manage the cluster": ("cluster", "service", "data", "config", "cert", "alerts"),
    "Run work": ("queue", "kv", "session", "event"),
    "Back up and test": ("backup", "restore", "snapshot", "drill", "bench"),
    "Other commands": ("mcp", "completion", "version", "help"),
}
SHORTCUTS = {"status": "cluster", "why": "cluster", "members": "cluster"}


@click.group(
    cls=Root,
    commands=LazyCommands(command_places()),
    headings=HEADINGS,
    shortcuts=SHORTCUTS,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, message="nefia %(version)s")
def root() -> None:
    """Active-passive high availability on Raft.

    The leader of a cluster runs your services, such as virtual IPs and WireGuard tunnels, and
    another node takes over when it fails. To see a failover on this machine, run `nefia dev`.
    If something is wrong, run `nefia why`.
    """


@root.command()
@streaming
@pass_setup
def daemon(setup: Setup) -> int:
    """Run this node's daemon in the foreground. It logs to stderr."""
    from nefia.base.footprint import import_in_stages, import_structlog_without_rich
    from nefia.config import require_config
    from nefia.daemon.startup import IMPORT_STAGES, finish_push

    _choose_log_format()
    import_structlog_without_rich()
    finish_push(require_config(setup.config, os.environ))
    config = setup.load()
    import_in_stages(IMPORT_STAGES)
    from nefia.daemon.main import start

    return start(config)


@root.command(cls=click.Command, hidden=True)
@streaming
@pass_setup
def guard(setup: Setup) -> None:
    """Run the guard, which enforces the lease. nefia-guard.service calls this.

    Without that unit, the daemon starts a guard by itself.
    """
    from nefia.cli.guard import become_guard

    _choose_log_format()
    become_guard(setup)


@root.command("write-files", cls=click.Command, hidden=True)
@streaming
@pass_setup
def write_files(setup: Setup) -> None:
    """Check or write the files of a signed push. nefia-files@.service calls this."""
    from nefia.config import require_config
    from nefia.config.files.writer import serve

    path = require_config(setup.config, os.environ)
    note(serve(path, setup.state_dir, sys.stdin.buffer, sys.stdout.buffer))


@root.command("remove-gates", hidden=True)
def remove_gates() -> None:
    """Remove the gates of Compose projects. The scripts that remove nefia call this."""
    from nefia.services.compose.gates import remove_all_gates

    for sentence in remove_all_gates():
        note(sentence)


def _choose_log_format() -> None:
    """Make `-o json` mean NEFIA_LOG=json, which a guard inherits."""
    if is_data():
        os.environ["NEFIA_LOG"] = "json"


@root.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "--nodes",
    type=click.IntRange(1, MAX_DEV_NODES),
    default=3,
    show_default=True,
    metavar="N",
    help="The number of nodes.",
)
@click.option(
    "--directory",
    type=click.Path(),
    help="Keep the cluster in this directory. By default it is temporary.",
)
@click.option("--tls", is_flag=True, help="Use mTLS between the nodes of a new cluster.")
@click.option("--portal", is_flag=True, help="Also run the VPN portal, without a real tunnel.")
@click.argument("command", nargs=-1)
@streaming
def dev(
    nodes: int, directory: str | None, tls: bool, portal: bool, command: tuple[str, ...]
) -> int:
    """Run a demo cluster on this machine and watch a failover.

    The leader runs a small web service. Kill the leader to see the service move, and how long it
    was down. Root is not needed.

    With a COMMAND after --, the leader runs that instead, in this directory and with your
    environment: nefia dev -- python importer.py
    """
    from nefia.cli.dev import main

    return main(nodes, directory, tls=tls, portal=portal, command=command)


@root.command()
def version() -> None:
    """Print the version and the build id.

    The JSON also has the versions of Python and of its OpenSSL, which nefia may carry.
    """
    import platform
    import ssl

    from nefia.base.build import build_id

    build = build_id()
    ours = {"version": __version__, "build": build}
    carried = {"python": platform.python_version(), "openssl": ssl.OPENSSL_VERSION}
    show(ours | carried, f"nefia {__version__} (build {build})")


@root.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the shell completion script.

    For example: eval "$(nefia completion bash)"
    """
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None, shell
    source = kind(root, {}, "nefia", "_NEFIA_COMPLETE").source()
    # click's script for fish would cut a description at its first comma.
    source = source.replace('string split ","', 'string split --max 1 ","')
    # click's script for zsh detects autoloading only at the first Tab, so the second would fail.
    source = source.replace("$zsh_eval_context[-1] == loadautofunc", "$funcstack[1] == _nefia")
    show({"shell": shell, "script": source}, source)


def _context_of(top: click.Context, words: Sequence[str]) -> click.Context:
    """Return the context of the command with this name. Raises UsageError if there is none."""
    context = top
    for word in words:
        if not isinstance(context.command, click.Group):
            break  # The other words are that command's arguments.
        name, command, _ = context.command.resolve_command(context, [word])
        if command is None:  # During completion, click raises nothing.
            break
        context = click.Context(command, parent=context, info_name=name)
    return context


def _command_names(context: click.Context, _: click.Parameter, begun: str) -> list[CompletionItem]:
    found = _context_of(context.find_root(), context.params.get("command") or ())
    if not isinstance(found.command, click.Group):
        return []
    return found.command.shell_complete(found, begun)


@root.command("help")
@click.argument("command", nargs=-1, shell_complete=_command_names)
@click.pass_context
def help_(context: click.Context, command: tuple[str, ...]) -> None:
    """Describe a command, as its --help does."""
    text = _context_of(context.find_root(), command).get_help()
    show({"help": text}, *text.splitlines())
