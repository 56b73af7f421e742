"""Detects a state that has diverged from the other members', although the log is the same.

The cause may be faulty memory, or a bug in applying that only some nodes hit. Once a minute each
node asks the voters for digests of their states. Digests are comparable only at equal indexes, so a
node keeps one for every `DIGEST_INTERVAL_ENTRIES`th entry, and adds that of its current state for
an idle cluster. Only nodes of the same version are compared, because another version may digest
fields that older records lack.

A node that differs from a majority logs it, resigns if it leads, discards its snapshots and
restarts. It then fetches another member's snapshot (`node.snapshot.repair`).
"""

from collections import Counter
from collections.abc import Iterable, Mapping

import structlog
from attrs import frozen

import nefia
from nefia.api.history import StateDiffers
from nefia.api.remarks.node import StateDiverged
from nefia.base.clock import sleep
from nefia.base.errors import DataDamaged, NefiaError
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.node.history import EventRecorder
from nefia.raft.quorum import majority
from nefia.state.codec import FEATURES
from nefia.storage.snapshot.interface import SnapshotStore

COMPARE_SECONDS = 60.0
ASK_SECONDS = 5.0

_log = structlog.get_logger("nefia.node")


@frozen
class StateDigest:
    index: int
    digest: str


@frozen
class Digests:
    """One node's digests at some indexes, and the `version` of nefia that computed them."""

    version: str
    known: tuple[StateDigest, ...]

    def by_index(self) -> dict[int, str]:
        return {each.index: each.digest for each in self.known}


MAX_DIGESTS_BYTES = 4 * 1024
"""All digests of a node (`applier.MAX_DIGESTS` and the current one) take less than 3 KiB."""

COMPARE_DIGESTS = Call(2, Digests, Digests, max_bytes=MAX_DIGESTS_BYTES)
VERSION = f"{nefia.__version__}/{FEATURES}"


def differing(own: Digests, others: Iterable[Digests], voters: int) -> int | None:
    """Return the first index at which at least `voters` others agree on another digest."""
    comparable = [other.by_index() for other in others if other.version == own.version]
    for mine in own.known:
        counts = Counter(other.get(mine.index) for other in comparable)
        del counts[None]  # These nodes have no digest at this index.
        for digest, count in counts.items():
            if digest != mine.digest and count >= voters:
                return mine.index
    return None


class DigestChecker:
    """Compares this node's digests with the voters', and answers their requests."""

    def __init__(
        self,
        history: EventRecorder,
        snapshots: SnapshotStore,
        calls: Calls,
    ) -> None:
        self.warning: StateDiverged | None = None
        """Names the voters that differ from this node, for the status."""
        self._replica = history.replica
        self._snapshots = snapshots
        self._clock = history.clock
        self._calls = calls
        self._history = history
        self._others: dict[str, int] = {}
        """The members that have sent another digest, each with the index. A leader records them."""
        calls.serve(COMPARE_DIGESTS, self._answer)

    async def run(self) -> None:
        """Compare until this node's state proves wrong, and then make `Replica.run` fail."""
        raft = self._replica.raft
        compared_index = 0
        while True:
            await sleep(self._clock, COMPARE_SECONDS)
            await self._record(self._others)
            self._others = {}
            own = self._own()
            if not own.known or own.known[-1].index == compared_index:
                continue
            compared_index = own.known[-1].index
            voters = raft.log.configuration.voters
            others = await self._ask_voters(sorted(voters - {raft.node_id}), own)
            self.warning = _warning(own, others)
            index = differing(own, others.values(), majority(voters))
            if index is not None:
                await self._discard_state(index)
                return

    def _own(self) -> Digests:
        """Return this node's digests, or none while its state is being rebuilt or repaired."""
        applier = self._replica.applier
        if applier.failure is not None or self._replica.raft.hard_state.repair is not None:
            return Digests(VERSION, ())
        now = (applier.machine.applied_index, applier.machine.digest())
        return Digests(VERSION, tuple(StateDigest(*each) for each in (*applier.digests, now)))

    async def _ask_voters(self, voters: Iterable[str], own: Digests) -> dict[str, Digests]:
        answers: dict[str, Digests] = {}
        for peer in voters:
            try:
                answers[peer] = await self._calls.ask(peer, COMPARE_DIGESTS, own, ASK_SECONDS)
            except NefiaError as error:
                _log.debug("state_not_compared", peer=peer, reason=str(error))
        return answers

    async def _discard_state(self, index: int) -> None:
        raft = self._replica.raft
        error = DataDamaged(
            f"the state of this node differs from that of a majority at entry {index}, and will "
            "be fetched from another member"
        )
        _log.error("state_differs", index=index)
        if raft.leader is not None:
            await self._record({raft.node_id: index})
        for info in self._snapshots.available:
            await self._snapshots.discard(info)
        self._replica.fail(error)

    async def _record(self, differ: Mapping[str, int]) -> None:
        if self._replica.raft.leader is not None:
            for node_id, index in sorted(differ.items()):
                await self._history.record(StateDiffers(index), node_id)

    def _answer(self, peer: str, theirs: Digests) -> Digests:
        """Compare the digests that `peer` has sent, and return this node's."""
        own = self._own()
        index = differing(own, [theirs], 1)
        if index is not None:
            self._others[peer] = index
        return own


def _warning(own: Digests, others: Mapping[str, Digests]) -> StateDiverged | None:
    differ = [peer for peer, theirs in others.items() if differing(own, [theirs], 1) is not None]
    return StateDiverged(tuple(differ)) if differ else None
