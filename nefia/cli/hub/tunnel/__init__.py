"""`nefia tunnel`: manages the peers of a WireGuard hub, which are replicated to all nodes."""

import click

from nefia.cli.framework import Group
from nefia.cli.hub import probe, tunnel_init
from nefia.cli.hub.tunnel import (
    access,
    add,
    connections,
    dns,
    gateway,
    importing,
    invite,
    log,
    peers,
    reissue,
    replace_key,
    settings,
)

COMMANDS = (
    access.access,
    add.add,
    add.rotate,
    connections.connections,
    dns.dns,
    gateway.gateway,
    importing.import_peers,
    invite.invitations,
    invite.invite,
    invite.uninvite,
    log.log,
    peers.disable,
    peers.enable,
    peers.list_peers,
    peers.remove,
    peers.rename,
    probe.test_path,
    reissue.reissue,
    replace_key.replace_key,
    settings.defaults,
    settings.set_peer,
    settings.show_peer,
    tunnel_init.init,
)


@click.group(cls=Group, commands=COMMANDS)
def tunnel() -> None:
    """Create a WireGuard hub and manage its peers, from any node."""
