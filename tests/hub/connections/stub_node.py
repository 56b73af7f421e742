"""A node that does nothing but copy connections."""

from itertools import count

import trio

from nefia.base.clock import TrioNodeClock
from nefia.hub.connections.ledger import Caps


class Node:
    """A node without standbys. It is its own kernel, which only notes the changes."""

    def __init__(self) -> None:
        self.clock = TrioNodeClock()
        self.kernel = self
        self.streams = count()
        self.inserted = []
        self.deleted = []

    def caps(self):
        return Caps(100, 10)

    def standbys(self):
        return set()

    def can_receive(self, node_id):
        return True

    def update_table(self):
        return trio.Event()

    async def insert(self, insertions):
        self.inserted += insertions()
        return []

    async def delete(self, paths):
        self.deleted += paths
