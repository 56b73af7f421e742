"""`nefia tunnel gateway`: turns the setting `gateway` of an existing hub on or off."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

import click

from nefia.api.cluster import GetStatus
from nefia.base.errors import (
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NewerFormat,
    NoDaemon,
    NotFound,
)
from nefia.cli.completion import service_names
from nefia.cli.config import push
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.output import note, show

if TYPE_CHECKING:
    from pathlib import Path

    from nefia.config import Config
    from nefia.config.schema.services import WireguardConfig

FEATURE_LEVEL = 4
"""Members below it do not know the key, and could not load their configuration."""


@click.command(cls=NefiaCommand)
@click.argument("name", default="", shell_complete=service_names)
@click.option("--off", is_flag=True, help="Stop masquerading, and admitting through firewalls.")
@click.option("--yes", is_flag=True, help="Do not ask before the push.")
@click.option("--no-push", is_flag=True, help="Only edit this node's files.")
@pass_setup
def gateway(setup: Setup, name: str, off: bool, yes: bool, no_push: bool) -> None:
    """Let the peers of an existing hub reach other networks, and push that to all members.

    This sets `gateway` in nefia.yaml, and removes the hooks that `tunnel init --nat` used to write,
    which restarts the tunnel once. NAME is the tunnel, if there are several.
    """
    from nefia.tls.keystore import replace_file

    config = setup.load()
    tunnel = find_tunnel(config, name)
    is_running = _check_members(setup, config, needs_key=not off)
    with ExitStack() as undo:
        edits = _edits(config, tunnel, is_on=not off)
        for path, (before, after) in edits.items():
            replace_file(path, after)
            undo.callback(replace_file, path, before)
        setup.load()
        what = f"{tunnel.name} is {'no' if off else 'a'} gateway in {config.path}."
        if tunnel.config in edits:
            what += f" Removed the hooks that did that work from {tunnel.config}."
        if is_running and config.cluster.tls_enabled and not no_push:
            _push(undo, yes)
            note(what)
        else:
            show({"service": tunnel.name, "gateway": not off, "files": [*edits]}, what)
            everywhere = "on each node, run this command and systemctl reload nefia"
            note(f"Next: {'run nefia config push' if config.cluster.tls_enabled else everywhere}.")
        undo.pop_all()


def find_tunnel(config: Config, name: str) -> WireguardConfig:
    from nefia.config.schema.services import WireguardConfig

    tunnels = {each.name: each for each in config.services if isinstance(each, WireguardConfig)}
    if not tunnels:
        raise NotFound(f"{config.path} has no tunnel", hint="run nefia tunnel init --nat")
    if not name and len(tunnels) > 1:
        raise InvalidArgument("there are several tunnels", hint=f"name one: {', '.join(tunnels)}")
    if name and name not in tunnels:
        raise NotFound(f"no tunnel is named {name}; there are: {', '.join(tunnels)}")
    return tunnels[name or next(iter(tunnels))]


def _check_members(setup: Setup, config: Config, *, needs_key: bool) -> bool:
    """Return whether this node's daemon runs. Raises NewerFormat."""
    with suppress(NoDaemon):
        status = setup.call(GetStatus())
        if needs_key and config.cluster.enabled and status.feature_level < FEATURE_LEVEL:
            raise NewerFormat(
                "a member runs a version of nefia that does not know the setting gateway",
                hint="upgrade all members first; nefia cluster members -o wide has their versions",
            )
        return True
    return False


def _edits(
    config: Config, tunnel: WireguardConfig, *, is_on: bool
) -> dict[Path, tuple[bytes, bytes]]:
    """Return the old and the new content of each file that changes."""
    from nefia.config.parsing.reader import yaml_text
    from nefia.config.parsing.writer import with_service_key
    from nefia.config.tunnel.former_hooks import without_former_hooks

    assert config.path is not None
    edits = {}
    if tunnel.gateway != is_on:
        before = config.path.read_bytes()
        text = with_service_key(yaml_text(before), tunnel.name, "gateway", is_on)
        edits[config.path] = before, text.encode()
    before = tunnel.config.read_bytes()
    try:
        if (after := without_former_hooks(before)) != before:
            edits[tunnel.config] = before, after
    except ValueError as error:
        hint = "remove that line, or move what it should still do into a hook of your own"
        raise InvalidConfiguration(f"{tunnel.config} {error}", hint=hint) from None
    return edits


def _push(undo: ExitStack, yes: bool) -> None:
    """Push the edits. They are undone only if it is certain that no member has got them."""
    try:
        click.get_current_context().invoke(push, yes=yes)
    except (NefiaError, KeyboardInterrupt) as error:
        if getattr(error, "changed", True):
            undo.pop_all()
        raise
