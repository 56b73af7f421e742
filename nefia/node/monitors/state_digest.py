"""Members compare what they hold: the same log makes the same state, or one of them is wrong.

That happens by a memory that forgets, or by a mistake in applying that not all of them make. Once a
minute a node asks the voters for the digests of their states. It has to be at equal indices: a busy
cluster's are those of every `MARK_ENTRIES`th entry, an idle one's that of the last. Only nodes of
one version are compared, since another may count what older records lack.

Whoever differs from a majority says so, hands over if it leads, and takes its state anew: its own
snapshots do not count any more, so the next start fetches another member's (`snapshot_repair`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping

import structlog
from attrs import frozen

import nefia
from nefia.base.clock import sleep
from nefia.base.errors import DataDamaged, NefiaError
from nefia.node.leader_tasks import EventRecorder
from nefia.raft.quorum import majority
from nefia.state.codec import FEATURES, Codec, Malformed
from nefia.storage.snapshot.interface import SnapshotStore

COMPARE_SECONDS = 60.0
ASK_SECONDS = 5.0
STATE_DIFFERS = "state_differs"

_log = structlog.get_logger("nefia.node")


@frozen
class StateDigest:
    index: int
    digest: str


@frozen
class Digests:
    """Of one node's state, at some indices. `version`: of what has made them."""

    version: str
    known: tuple[StateDigest, ...]

    def by_index(self) -> dict[int, str]:
        return {each.index: each.digest for each in self.known}


MAX_DIGESTS_BYTES = 4 * 1024
"""All that a node knows (`proposals.MAX_MARKS`, and the last) take less than 3 KiB."""

_DIGESTS: Codec[Digests] = Codec({2: Digests}, MAX_DIGESTS_BYTES)
VERSION = f"{nefia.__version__}/{FEATURES}"


def differing(own: Digests, others: Iterable[Digests], voters: int) -> int | None:
    """The first index at which a majority of `voters` holds one state, and this node another."""
    comparable = [other.by_index() for other in others if other.version == own.version]
    for mine in own.known:
        held = Counter(other.get(mine.index) for other in comparable)
        del held[None]
        for digest, count in held.items():
            if digest != mine.digest and count >= voters:
                return mine.index
    return None


class DigestChecker:
    """`ask` is the mesh's. `doubts`: a clause for the status, empty if there are none."""

    def __init__(
        self,
        history: EventRecorder,
        snapshots: SnapshotStore,
        ask: Callable[[str, bytes, float], Awaitable[bytes]],
    ) -> None:
        self.warning = ""
        self._replica = history.replica
        self._snapshots = snapshots
        self._clock = history.clock
        self._ask = ask
        self._history = history
        self._others: dict[str, int] = {}
        """Who has asked this leader with another digest, and at which index."""

    async def run(self) -> None:
        """Until this state turns out to be wrong: then `Replica.run` ends."""
        raft, compared_index = self._replica.raft, 0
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
        """Nothing while the state is made anew anyway."""
        applier = self._replica.applier
        if applier.failure is not None or self._replica.raft.hard_state.repair is not None:
            return Digests(VERSION, ())
        now = (applier.machine.applied_index, applier.machine.digest())
        return Digests(VERSION, tuple(StateDigest(*each) for each in (*applier.digests, now)))

    async def _ask_voters(self, voters: Iterable[str], own: Digests) -> dict[str, Digests]:
        answers: dict[str, Digests] = {}
        for peer in voters:
            try:
                answer = await self._ask(peer, _DIGESTS.encode(own), ASK_SECONDS)
                answers[peer] = _DIGESTS.decode(answer)
            except (NefiaError, Malformed) as error:
                _log.debug("state_not_compared", peer=peer, reason=str(error))
        return answers

    async def _discard_state(self, index: int) -> None:
        raft = self._replica.raft
        error = DataDamaged(
            f"the state of this node differs from that of a majority at entry {index}, and is "
            "taken anew"
        )
        _log.error(STATE_DIFFERS, index=index)
        if raft.leader is not None:
            await self._record({raft.node_id: index})
        for info in self._snapshots.found:
            await self._snapshots.discard(info)
        self._replica.fail(error)

    async def _record(self, differ: Mapping[str, int]) -> None:
        if self._replica.raft.leader is not None:
            for node_id, index in sorted(differ.items()):
                await self._history.record(STATE_DIFFERS, node_id, f"at entry {index}")

    @staticmethod
    def handles(request: bytes) -> bool:
        """Whether it is one of `run`, and not a line of the admin protocol."""
        return request[:1] == b"\x02"

    async def answer(self, peer: str, request: bytes) -> bytes:
        """This node's digests, for those of `peer`."""
        own, theirs = self._own(), _DIGESTS.decode(request)
        index = differing(own, [theirs], 1)
        if index is not None:
            self._others[peer] = index
        return _DIGESTS.encode(own)


def _warning(own: Digests, others: Mapping[str, Digests]) -> str:
    differ = [peer for peer, theirs in others.items() if differing(own, [theirs], 1) is not None]
    if not differ:
        return ""
    return f"the state of this node differs from that of {', '.join(differ)}"
