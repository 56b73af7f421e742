"""Asks the other members whether a hardware address is theirs.

A request is `TAG` and the address. Any answer but `YES` means no, such as an earlier version's.
"""

from __future__ import annotations

import trio

from nefia.base.errors import NefiaError
from nefia.node.node import Node
from nefia.services.checks.links import Links

TAG = b"\x07"
YES, NO = TAG + b"\x01", TAG + b"\x00"
ASK_SECONDS = 1.0


class MemberMacs:
    """Both sides of that request."""

    def __init__(self, node: Node, links: Links) -> None:
        self._node = node
        self._links = links
        node.responders[TAG] = self._answer

    async def _answer(self, _peer: str, request: bytes) -> bytes:
        return YES if self._links.has(request.removeprefix(TAG)) else NO

    async def is_member(self, mac: bytes) -> bool | None:
        """Implements `conflicts.IsMember`."""
        raft = self._node.replica.raft
        answers: set[bytes | None] = set()

        async def ask(peer: str) -> None:
            try:
                answers.add(await self._node.ask(peer, TAG + mac, ASK_SECONDS))
            except NefiaError:
                answers.add(None)

        async with trio.open_nursery() as nursery:
            for peer in sorted(raft.log.configuration.ids - {raft.node_id}):
                nursery.start_soon(ask, peer)
        if YES in answers:
            return True
        return None if None in answers else False
