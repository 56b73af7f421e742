"""Probes the configured peers for their clusters, and tells the operator how this node can join.

A probe is a handshake, which the peer answers with a `Welcome`. The welcome has the peer's *view*
of its cluster: the members and the leader. If TLS fails, the peer may still tell its *claim*, which
is its cluster's id and rank (`ClusterClaim`). Such a claim is unverified.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeAlias

import trio
from attrs import field, frozen

from nefia.base.errors import NefiaError, OtherCluster, PeerUnreachable, TLSFailed
from nefia.config import PeerConfig
from nefia.net.dialer import PeerRefused
from nefia.net.handshake import ClusterClaim, ClusterView, LocalIdentity, UnverifiedClaim, Welcome
from nefia.raft.quorum import majority

MAX_MET = 16
PROBE_SECONDS = 2.0
"""The time that all peers together have to answer."""
UNLESS_JOINED = "if you ran nefia cluster join, this node is added automatically; otherwise"
"""Only the member that invited a node knows whether it is still waiting to add it."""

Look: TypeAlias = Callable[[str, str, float], Awaitable[Welcome]]
"""`Mesh.look`, which takes an address, the expected node id and a timeout in seconds."""


@frozen
class PeerAnswer:
    """The `result` of probing a peer: its welcome, or the error."""

    peer: PeerConfig
    result: Welcome | NefiaError

    @property
    def is_silent(self) -> bool:
        """True if its daemon may run. A refused connection shows that it does not."""
        return isinstance(self.result, PeerUnreachable) and not isinstance(self.result, PeerRefused)

    @property
    def claim(self) -> ClusterClaim | None:
        """The claim of the peer's cluster, if the peer has revealed one."""
        match self.result:
            case Welcome(cluster_id=cluster_id, view=ClusterView() as view):
                return ClusterClaim.of(cluster_id, view)
            case UnverifiedClaim(claim=claim):
                return claim
        return None


@frozen
class ClusteredPeer:
    """A peer that belongs to a cluster."""

    id: str
    claim: ClusterClaim
    view: ClusterView | None
    """The peer's view of its cluster. It is None if TLS failed, and `claim` is then unverified."""

    @property
    def cluster_id(self) -> str:
        return self.claim.cluster_id


@frozen
class PeerProber:
    """Probes this node's peers."""

    peers: tuple[PeerConfig, ...]
    """The peers in nefia.yaml."""
    me: Callable[[], LocalIdentity]
    look: Look
    former: frozenset[str] = frozenset()
    """The `peers` with which this node has been in a cluster, before it lost its data."""
    met: dict[str, PeerConfig] = field(factory=dict)
    """Members of other clusters that have contacted this node, by id. Through them, a wiped member
    finds its cluster and two clusters find each other, even without `peers`."""

    @property
    def others(self) -> list[PeerConfig]:
        """The peers to probe. `peers` may be the same on all nodes, and so include this one."""
        known = self.met | {peer.id: peer for peer in self.peers}
        return [peer for peer in known.values() if peer.id != self.me().node_id]

    def meet(self, peer: str, address: str) -> None:
        if peer in self.met or len(self.met) < MAX_MET:
            self.met[peer] = PeerConfig(id=peer, address=address)

    async def ask(self) -> tuple[PeerAnswer, ...]:
        """Probe all peers concurrently, and return their answers within `PROBE_SECONDS`."""
        others = self.others  # The list may grow during the probes.
        result: dict[str, Welcome | NefiaError] = {}

        async def ask(peer: PeerConfig) -> None:
            try:
                result[peer.id] = await self.look(peer.address, peer.id, PROBE_SECONDS)
            except NefiaError as error:
                result[peer.id] = error

        async with trio.open_nursery() as nursery:
            for peer in others:
                nursery.start_soon(ask, peer)
        return tuple(PeerAnswer(peer, result[peer.id]) for peer in others)

    async def require_no_cluster(self) -> None:
        """Raise OtherCluster if a peer has a cluster, or TLSFailed if TLS hides whether it has.

        Raise PeerUnreachable if a former member may be running behind a network partition. Any
        other peer may be silent, since its machine may not exist before the first `init`.
        """
        answers = await self.ask()
        if found := clustered_peers(answers):
            raise OtherCluster(
                f"{found[0].id} belongs to the cluster {found[0].cluster_id} already, and a second "
                "one beside it would run the same services",
                hint=join_instructions(self.me(), found[0]),
                cluster_id=found[0].cluster_id,
            )
        for answer in answers:
            if isinstance(answer.result, TLSFailed) and answer.claim is None:
                raise answer.result
            if answer.peer.id in self.former and answer.is_silent:
                raise PeerUnreachable(
                    f"this node has been in a cluster with {answer.peer.id}, which does not "
                    f"answer ({answer.result}), and may still run the services",
                    hint="repair the network, and add this node again. If that cluster is gone "
                    "for good, run nefia cluster init --force",
                )

    def hint(self, answers: Sequence[PeerAnswer] = ()) -> str:
        """Tell the operator what to do for an uninitialized node. `answers` is empty at first.

        A new cluster is suggested only if all peers have answered and none has a cluster.
        """
        me = self.me()
        if found := clustered_peers(answers):
            return _hint_to_join(me, found[0], answers)
        for answer in answers:
            if isinstance(answer.result, TLSFailed):
                return (
                    f"its peer {answer.peer.id} does not accept this node: {answer.result.message}"
                )
        waits = (
            f"this node waits for a cluster: {UNLESS_JOINED}, on the leader, run {add_command(me)}"
        )
        answered = {answer.peer.id for answer in answers if isinstance(answer.result, Welcome)}
        if silent := [peer.id for peer in self.others if peer.id not in answered]:
            return f"{waits}; it is not known yet whether {', '.join(silent)} has one"
        return f"{waits}; or, for a new cluster, run nefia cluster init here"


def _hint_to_join(me: LocalIdentity, peer: ClusteredPeer, answers: Sequence[PeerAnswer]) -> str:
    """Describe the cluster that `peer` belongs to, and say how this node can join it."""
    belongs = f"its peer {peer.id} belongs to the cluster {peer.cluster_id}"
    instructions = join_instructions(me, peer)
    view = peer.view
    if view is None:
        [refusal] = [answer.result for answer in answers if answer.peer.id == peer.id]
        return f"{belongs} and does not accept this node ({refusal}): {instructions}"
    members = ", ".join(member.id for member in view.members)
    leads = f"{_leader(view)} leads" if view.leader_id else "no leader at the moment"
    if all(member.id != me.node_id for member in view.members):
        instructions = f"{UNLESS_JOINED}, {instructions}"
    return f"{belongs} ({members}; {leads}): {instructions}"


def clustered_peers(answers: Iterable[PeerAnswer]) -> list[ClusteredPeer]:
    """Return the peers that have a cluster, the verified ones first."""
    found = []
    for answer in answers:
        claim = answer.claim
        if claim and claim.cluster_id:
            view = answer.result.view if isinstance(answer.result, Welcome) else None
            found.append(ClusteredPeer(answer.peer.id, claim, view))
    return sorted(found, key=lambda each: each.view is None)


def join_instructions(me: LocalIdentity, cluster: ClusteredPeer) -> str:
    """Return a clause that says how this node can join the cluster of that peer."""
    add = add_command(me)
    view = cluster.view
    if view is None:
        return (
            f"to get a certificate of that cluster, run nefia cluster invite {me.node_id} there, "
            "then run the line that it prints on this node"
        )
    member = next((each for each in view.members if each.id == me.node_id), None)
    where = f"on its leader, {_leader(view)}," if view.leader_id else "on its leader"
    if member is None or member.instance in ("", me.instance_id):
        return f"{where} run {add}"
    wiped = (
        f"that cluster has {me.node_id} as a member with another data directory, which was wiped "
        "or replaced"
    )
    voters = {each.id for each in view.members if each.voter}
    if len(voters - {me.node_id}) < majority(voters):
        [survivor] = voters - {me.node_id} or [cluster.id]
        return (
            f"{wiped}, and no majority is left that could remove it: stop both daemons, run nefia "
            f"cluster recover --lost {me.node_id} on {survivor}, start both, then run {add} there"
        )
    return f"{wiped}; {where} run nefia cluster remove-peer --id {me.node_id}, then {add}"


def add_command(me: LocalIdentity) -> str:
    return f"nefia cluster add-peer --id {me.node_id} --addr {me.address}"


def _leader(view: ClusterView) -> str:
    return f"{view.leader_id} at {view.leader_addr}"
