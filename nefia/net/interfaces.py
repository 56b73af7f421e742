"""The interfaces between the mesh and the node that uses it.

The *mesh* is all of a node's connections to other nodes. It dials each peer, and sends Raft
messages on one-way connections called *lanes*; the *control lane* carries the heartbeats. A
connection begins with a `Hello`, which the peer answers with a `Welcome`. A *guest* is a node that
is no member, but is dialled so that it can be answered.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import count
from random import Random
from typing import Literal, Protocol

from attrs import field, frozen

from nefia.base.clock import NodeClock
from nefia.base.streams import Network
from nefia.net.handshake import ClusterView, LocalIdentity, Welcome
from nefia.net.public_addresses import PublicAddresses
from nefia.net.trust import Trust
from nefia.raft.messages import Message

Level = Literal["info", "warning"]

MAX_PING_SECONDS = 1.0
PINGS_PER_TIMEOUT = 3
MAX_ATTEMPT_SECONDS = 2.0
"""The limit on a dial with its handshake. Redialling is quicker than the kernel's second SYN retry,
which comes after 3 s."""


class SnapshotSink(Protocol):
    """Receives the data of an offered snapshot. Its methods raise NefiaError."""

    staged_bytes: int
    """The bytes stored so far, including those of an earlier attempt."""
    total_bytes: int

    async def add(self, data: bytes) -> None:
        """Store the next block."""
        ...

    async def finish(self) -> None:
        """Verify the complete data and prepare it for installation."""
        ...


class MeshEvents(Protocol):
    """The node's callbacks. Those that are not async must not block."""

    @property
    def term(self) -> int:
        """This node's current term."""
        ...

    async def receive(self, messages: Sequence[Message]) -> None:
        """Process a non-empty batch of one peer's messages, in the order sent on one lane.

        A datagram is a batch of its own, and may overtake others.

        Their sender is the authenticated peer and their recipient is this node. The connection is
        not read until this returns. Raising Malformed closes the connection.
        """

    async def adopt(self, cluster_id: str, lineage: str) -> None:
        """Join `cluster_id` durably, because its member has contacted this uninitialized node.

        Afterwards the local identity has the new cluster id. Raises NefiaError to refuse.
        """

    async def accept_snapshot(self, peer: str, offer: bytes) -> SnapshotSink:
        """Accept the snapshot that `peer` offers. Raises NefiaError to refuse, or Malformed."""
        ...

    def on_connect_failed(self) -> None:
        """Calls do not get through to a peer that answers on its lanes."""

    def on_note(self, peer: str, note: bytes) -> None:
        """Take a note that was sent with `Mesh.send_note`. Raising Malformed closes the lane."""

    def view(self) -> ClusterView:
        """Return the view for a node that probes this one."""
        ...

    def on_member_heard(self, peer: str, term: int) -> None:
        """A member with its recorded data directory has shown `term`, on any connection.

        `term` is 0 if the member has only opened a lane or sent a ping.
        Messages go to `receive` first.
        """

    def on_stranger(self, peer: str, address: str) -> None:
        """A node that `set_peers` does not name has opened a lane, and announced `address`."""

    def on_other_cluster(self, peer: str, address: str) -> None:
        """A node of another cluster has sent a hello."""

    def on_peer_connected(self, peer: str, welcome: Welcome, round_trip_seconds: float) -> None:
        """The control lane to `peer` is up. The dial and handshake took `round_trip_seconds`."""

    def on_peer_refreshed(self, welcome: Welcome, round_trip_seconds: float) -> None:
        """A connected peer has repeated its welcome, whose settings and clock may differ."""

    def on_first_attempt(self, peer: str) -> None:
        """The first attempt to reach `peer` has ended, or the first since it became a guest."""

    def on_lane_down(self, peer: str) -> None:
        """A lane to `peer` has ended, so recent messages may be lost."""

    def on_lane_replaced(self, peer: str) -> None:
        """A lane to or from `peer` was redialled after a cut, so recent messages may be lost."""

    def on_peer_lost(self, peer: str) -> None:
        """The process of `peer` seems to have died (`liveness`). It is called once for each
        loss.
        """

    def on_key_revoked(self, index: int, term: int) -> None:
        """A member refuses this node's key, which the configuration at `index` revoked."""

    def report(self, level: Level, event: str, **details: object) -> None:
        """Log `event` with `details` as its fields."""


@frozen
class PeerTarget:
    """Where to dial a peer, and what to expect there."""

    address: str
    instance: str = ""
    """The data directory that the peer must have, or "" if it is unknown."""
    is_guest: bool = False
    """True for a non-member. It is answered, but under the limits for strangers."""
    listed: str = ""
    """Its address in this node's `peers`, which is tried when `address` fails, or ""."""


@frozen(kw_only=True)
class DialContext:
    """The dependencies of a dial. `local` and `trust` are called for each handshake."""

    clock: NodeClock
    network: Network
    local: Callable[[], LocalIdentity]
    trust: Callable[[], Trust]
    public_addresses: PublicAddresses = field(factory=PublicAddresses)


@frozen(kw_only=True)
class MeshContext(DialContext):
    """The dependencies that all parts of the mesh share."""

    events: MeshEvents
    random: Random
    lane_count: int
    transport_timeout_seconds: float
    keeps_calls_open: bool
    """False if `max_pool` leaves no lasting connection for calls, which then close when idle."""
    serials: Iterator[int] = field(factory=lambda: count(1))
    """Numbers this node's connections for calls."""

    @property
    def ping_seconds(self) -> float:
        return min(MAX_PING_SECONDS, self.transport_timeout_seconds / PINGS_PER_TIMEOUT)

    @property
    def attempt_seconds(self) -> float:
        return min(MAX_ATTEMPT_SECONDS, self.transport_timeout_seconds)
