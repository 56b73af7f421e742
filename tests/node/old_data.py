"""Lets today's nodes write data at the feature level of an older release."""

from contextlib import contextmanager
from unittest.mock import patch

from attrs import evolve

from nefia.node.replication.replica import Replica


@contextmanager
def at_level(cluster, level):
    """Nodes that start meanwhile know only `level`, and accept it. Restart them afterwards."""
    current = cluster.settings
    cluster.settings = evolve(current, features=level)
    with (
        patch("nefia.net.dialer.OLDEST_LEVEL", 0),
        patch("nefia.node.replication.replica.OLDEST_LEVEL", 0),
    ):
        yield
    cluster.settings = current


def rewriting_commands(rewrite):
    """Return a patch under which leaders propose `rewrite(command)`, as an older release would."""
    propose = Replica.propose

    def rewritten(replica, changes, *rest):
        propose(replica, [(rewrite(command), id_) for command, id_ in changes], *rest)

    return patch.object(Replica, "propose", rewritten)
