"""Records the new addresses of members that were found through `peers` in nefia.yaml.

Suppose that node-2 moves, and the operator writes its new address into `peers`. The leader fails to
reach the recorded address, but reaches the new address (`Link.new_address`), and so records it.

If the leader itself has moved, it cannot tell whether others reach its new address. So a follower
that has reached it there tells the leader. In a cluster of one, `peers` alone decides.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from attrs import frozen

from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError
from nefia.config import PeerConfig
from nefia.net.call import RAW, Call
from nefia.net.mesh import Mesh
from nefia.node.replication.replica import Replica
from nefia.node.settings import Settings

REACHED_AT = Call(
    6,
    RAW,
    RAW,
)
"""Tells the leader the address at which it was reached."""
CHECK_SECONDS = 2.0


@frozen
class AddressRecorder:
    """Runs on every node. `record` is `MemberReconciler.record_address`."""

    replica: Replica
    clock: NodeClock
    mesh: Mesh
    settings: Settings
    record: Callable[[str, str, float], None]

    def __attrs_post_init__(self) -> None:
        self.mesh.calls.serve(REACHED_AT, self._answer)

    async def run(self) -> None:
        """Check until cancelled. A change that is refused is retried next time."""
        while self.settings.peers:
            await tick(self.clock, CHECK_SECONDS)
            raft = self.replica.raft
            if raft.leader is not None:
                await self._check_members()
            elif raft.leader_id is not None:
                await self._check_leader(raft.leader_id)

    async def _check_members(self) -> None:
        raft = self.replica.raft
        members = raft.log.configuration.members
        for member in members:
            if address := await self.mesh.new_address(member.id):
                self.replica.post(partial(self.record, member.id, address))
        own = PeerConfig(id=raft.node_id, address=self.settings.address)
        if len(members) == 1 and members[0].address != own.address and own in self.settings.peers:
            self.replica.post(partial(self.record, own.id, own.address))

    async def _check_leader(self, leader: str) -> None:
        address = await self.mesh.new_address(leader)
        if address and self.mesh.calls.knows(leader, REACHED_AT):
            with suppress(NefiaError):
                await self.mesh.calls.ask(leader, REACHED_AT, address.encode(), CHECK_SECONDS)

    def _answer(self, peer: str, request: bytes) -> bytes:
        """Record this node's configured address, if `peer` has reached this node there."""
        address = self.settings.address
        if request == address.encode():
            self.replica.post(partial(self.record, self.replica.raft.node_id, address))
        return b""
