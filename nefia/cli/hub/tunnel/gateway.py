"""`nefia tunnel gateway`: turns the gateway of an existing hub on or off, and sets its NAT."""

from contextlib import ExitStack
from ipaddress import ip_address
lazy from pathlib import Path

import click

from nefia.api.cluster import GetStatus
from nefia.base.container import reload_command
from nefia.base.errors import (
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NoDaemon,
    NotFound,
)
from nefia.cli.completion import service_names
from nefia.cli.config import push
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub import gateway_settings
from nefia.cli.list_option import list_option
from nefia.cli.output import note, show
lazy from nefia.config import Config
lazy from nefia.config.migrations.former_hooks import without_former_hooks
lazy from nefia.config.parsing.reader import yaml_text
lazy from nefia.config.parsing.writer import with_service_keys
lazy from nefia.config.schema.services import WireguardConfig
lazy from nefia.config.tunnel.nat_source import missing_nat_source
lazy from nefia.config.tunnel.wg_quick import read_tunnel_file
lazy from nefia.tls.keystore import replace_file


@click.command(cls=NefiaCommand)
@click.argument("name", default="", shell_complete=service_names)
@click.option("--off", is_flag=True, help="Stop translating, and admitting through firewalls.")
@click.option(
    "--nat/--no-nat",
    default=None,
    help="Whether other networks see an address of the hub instead of each peer's own.",
)
@list_option(
    "--nat-source",
    "IPS",
    lambda text: str(ip_address(text)),
    "The virtual IPs to send from, one for each link. With '', the leader's own address.",
)
@click.option("--yes", is_flag=True, help="Do not ask before the push.")
@click.option("--no-push", is_flag=True, help="Only edit this node's files.")
@pass_setup
def gateway(
    setup: Setup,
    name: str,
    off: bool,
    nat: bool | None,
    nat_source: tuple[str, ...] | None,
    yes: bool,
    no_push: bool,
) -> None:
    """Let the peers of an existing hub reach other networks, and push that to all members.

    This sets `gateway` in nefia.yaml, and removes the hooks that `tunnel init --nat` used to write,
    which restarts the tunnel once. NAME is the tunnel, if there are several.

    A new gateway sends from the tunnel's virtual IP, so that open connections survive a failover.
    A hub that is a gateway already keeps its source address, unless an option changes it.
    """
    if off and (nat is not None or nat_source is not None):
        raise click.UsageError("--off takes no option about NAT.")
    if nat is False and nat_source is not None:
        raise click.UsageError("--no-nat takes no --nat-source.")
    config = setup.load()
    tunnel = find_tunnel(config, name)
    is_running = _is_running(setup)
    keys = _keys(tunnel, off=off, nat=nat, nat_source=nat_source)
    with ExitStack() as undo:
        edits = _edits(config, tunnel, keys)
        for path, (before, after) in edits.items():
            replace_file(path, after)
            undo.callback(replace_file, path, before)
        config = setup.load()
        edited = find_tunnel(config, tunnel.name)
        for notice in missing_nat_source(edited, config.services):
            note(str(notice))  # The push may ask for consent, so this comes first.
        what = f"{tunnel.name} is {'no' if off else 'a'} gateway in {config.path}."
        if edited.nat_source:
            what += f" It sends from {', '.join(edited.nat_sources)}."
        if tunnel.config in edits:
            what += f" Removed the hooks that did that work from {tunnel.config}."
        if is_running and config.cluster.tls_enabled and not no_push:
            _push(undo, yes)
            note(what)
        else:
            show({"service": tunnel.name, "gateway": not off, "files": [*edits]}, what)
            everywhere = f"on each node, run this command and {reload_command()}"
            note(f"Next: {'run nefia config push' if config.cluster.tls_enabled else everywhere}.")
        undo.pop_all()
    if not edited.nat:
        networks = [each.network for each in read_tunnel_file(edited.config).addresses]
        note("\n".join(gateway_settings.route_lines(networks, edited.sources)))
        if others := [ip for ip in tunnel.nat_sources if ip not in edited.sources]:
            note(
                f"A router on the link of {' or '.join(others)} routes via that address instead. "
                f"To go back, run this command with --nat-source {','.join(tunnel.nat_sources)}."
            )


def find_tunnel(config: Config, name: str) -> WireguardConfig:
    tunnels = {each.name: each for each in config.services if isinstance(each, WireguardConfig)}
    if not tunnels:
        raise NotFound(f"{config.path} has no tunnel", hint="run nefia tunnel init --nat")
    if not name and len(tunnels) > 1:
        raise InvalidArgument("there are several tunnels", hint=f"name one: {', '.join(tunnels)}")
    if name and name not in tunnels:
        raise NotFound(f"no tunnel is named {name}; there are: {', '.join(tunnels)}")
    return tunnels[name or next(iter(tunnels))]


def _is_running(setup: Setup) -> bool:
    try:
        setup.call(GetStatus())
    except NoDaemon:
        return False
    return True


def _keys(
    tunnel: WireguardConfig, *, off: bool, nat: bool | None, nat_source: tuple[str, ...] | None
) -> dict[str, object]:
    """Return the keys of the service that change. None removes one."""
    if off:
        return dict.fromkeys(("gateway", "nat", "nat_source")) if tunnel.gateway else {}
    keys: dict[str, object] = {} if tunnel.gateway else {"gateway": True}
    if nat is False:
        return keys | ({"nat": False, "nat_source": None} if tunnel.nat else {})
    if not tunnel.nat:
        if nat is None and nat_source is None:
            return keys
        keys["nat"] = None
    if nat_source is None and not _has_nat_already(tunnel):
        nat_source = tunnel.sources
    if nat_source is not None and nat_source != tunnel.nat_sources:
        if len(nat_source) == 1:
            keys["nat_source"] = nat_source[0]
        else:
            keys["nat_source"] = list(nat_source) or None
    return keys


def _has_nat_already(tunnel: WireguardConfig) -> bool:
    """Tell whether the hub has NAT, so that an office's firewall may rely on its source address."""
    hooks = "\n".join(read_tunnel_file(tunnel.config).hooks).lower()
    return (tunnel.gateway and tunnel.nat) or "masquerade" in hooks or "snat" in hooks


def _edits(
    config: Config, tunnel: WireguardConfig, keys: dict[str, object]
) -> dict[Path, tuple[bytes, bytes]]:
    """Return the old and the new content of each file that changes."""
    assert config.path is not None
    edits = {}
    if keys:
        before = config.path.read_bytes()
        text = with_service_keys(yaml_text(before), tunnel.name, keys)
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
