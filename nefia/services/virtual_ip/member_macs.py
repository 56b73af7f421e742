"""Asks the other members whether a MAC address is theirs.

When another machine has used a virtual IP, this tells an earlier leader from a stranger.
"""

import trio

from nefia.base.errors import NefiaError
from nefia.net.call import RAW, Call
from nefia.node.node import Node
from nefia.services.links import Links

HAS_MAC = Call(7, RAW, bool, max_bytes=64)
ASK_SECONDS = 1.0


class MemberMacs:
    """Asks the other members, and answers their questions."""

    def __init__(self, node: Node, links: Links) -> None:
        self._node = node
        node.calls.serve(HAS_MAC, lambda peer, mac: links.has(mac))

    async def is_member(self, mac: bytes) -> bool | None:
        """Return whether a member has `mac`, or None if an unreachable member might have it."""
        answers: set[bool | None] = set()

        async def ask(peer: str) -> None:
            try:
                answers.add(await self._node.calls.ask(peer, HAS_MAC, mac, ASK_SECONDS))
            except NefiaError:
                answers.add(None)

        async with trio.open_nursery() as nursery:
            for peer in sorted(self._node.configuration.ids - {self._node.node_id}):
                nursery.start_soon(ask, peer)
        if True in answers:
            return True
        return None if None in answers else False
