"""`nefia cluster`: set up a cluster, inspect it, and change its members or its leader."""

import click

from nefia.cli.framework import Group, LazyCommands

COMMANDS = {
    "add-peer": "nefia.cli.cluster.membership:add_peer",
    "backups": "nefia.cli.cluster.backups:backups",
    "conditions": "nefia.cli.cluster.conditions:conditions",
    "drain": "nefia.cli.cluster.switchover:drain",
    "history": "nefia.cli.cluster.status:history",
    "init": "nefia.cli.cluster.bootstrap:init",
    "invite": "nefia.cli.cluster.join:invite",
    "join": "nefia.cli.cluster.join:join",
    "members": "nefia.cli.cluster.status:members",
    "recover": "nefia.cli.cluster.recover:recover",
    "remove-peer": "nefia.cli.cluster.membership:remove_peer",
    "resume": "nefia.cli.cluster.switchover:resume",
    "snapshot": "nefia.cli.snapshot:take",
    "status": "nefia.cli.cluster.status:status",
    "transfer-leader": "nefia.cli.cluster.switchover:transfer_leader",
    "watch": "nefia.cli.watch:live",
    "why": "nefia.cli.watch:why",
}


@click.group(cls=Group, commands=LazyCommands(COMMANDS))
def cluster() -> None:
    """Set up and inspect the cluster, and change its members or its leader."""
