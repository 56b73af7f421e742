"""`nefia cluster`: set up a cluster, inspect it, and change its members or its leader."""

from __future__ import annotations

import click

from nefia.cli import snapshot, watch
from nefia.cli.cluster import (
    backups,
    bootstrap,
    conditions,
    join,
    membership,
    recover,
    status,
    switchover,
)
from nefia.cli.framework import Group

COMMANDS = (
    bootstrap.init,
    join.invite,
    join.join,
    membership.add_peer,
    membership.remove_peer,
    recover.recover,
    snapshot.take,
    backups.backups,
    conditions.conditions,
    status.history,
    status.members,
    status.status,
    switchover.drain,
    switchover.resume,
    switchover.transfer_leader,
    watch.live,
    watch.why,
)


@click.group(cls=Group, commands=COMMANDS)
def cluster() -> None:
    """Set up and inspect the cluster, and change its members or its leader."""
