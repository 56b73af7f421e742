"""Fetches a snapshot from any member, with or without a leader, to repair this node.

A node needs one when it has no sound snapshot of the entries before its log, or when it has lost
entries that the other members have compacted. A snapshot holds only committed entries, so any
member's will do if it reaches far enough.

The node asks the members in turn (`SnapshotWanted`). One that can help says so and sends the
snapshot as a leader would (`net.transfer`), and `installer` stages and verifies it. The node's own
log and its corrupt files are untouched until that snapshot is durable. The answers also say what
each member has, for `nefia why`.

A member cannot take a snapshot while its state holds an unfinished `nefia snapshot restore`, and
only a leader can end that restore. If there is none for long, the member restarts its node; see
`SnapshotRepair._restart_if_stuck_in_restore`.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import structlog
import trio
from attrs import asdict, frozen

from nefia.api.status import Healing, Repair, SnapshotOffer, Status
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import ChangeInProgress, DataDamaged, NefiaError, NotMember
from nefia.net.call import Call
from nefia.net.mesh import Mesh
from nefia.node.replication.replica import Replica
from nefia.node.snapshot.installer import Installer
from nefia.node.snapshot.sender import SnapshotSender
from nefia.raft.entries import SnapshotMeta
from nefia.storage.interface import LogStore

POLL_SECONDS = 0.5
ASK_SECONDS = 5.0
STALLED_SECONDS = 3.0
"""A transfer that has brought nothing for this long may be replaced by another."""
RECHECK_SECONDS = 30.0
"""The interval at which this node reads its own suspect files again, while there is no leader."""
WAITING_SECONDS = 20.0
"""For this long after its last request, a member counts as waiting for a repair."""
MIN_UPTIME_SECONDS = 30.0
"""A node runs for this long before it restarts to get out of a restore. If the restart does not
help, the node is still up for most of the time, and can tell the operator why it is stuck."""
MAX_PROBLEM_CHARACTERS = 200

_log = structlog.get_logger("nefia.node")


@frozen
class SnapshotWanted:
    """Requests a snapshot that reaches `index`.

    `term` is the term of that entry if the entry is known to be committed, and 0 otherwise.
    """

    index: int
    term: int


@frozen
class SnapshotAvailability:
    """A member's answer. It can rebuild the state up to `state_index`, and has the entries from
    `first_index` to `last_index`. `problem` says why its last attempt to send failed."""

    state_index: int
    first_index: int
    last_index: int
    sending: bool
    problem: str


SNAPSHOT_WANTED = Call(
    4,
    SnapshotWanted,
    SnapshotAvailability,
)


def _fields(answer: SnapshotAvailability | str) -> dict[str, Any]:
    return asdict(answer) if isinstance(answer, SnapshotAvailability) else {"problem": answer}


class SnapshotRepair:
    """Asks for a snapshot while this node needs one, and answers other members.

    `unfilled_index()` is the first lost entry that no member could supply as an entry, or 0.
    """

    def __init__(
        self,
        replica: Replica,
        store: LogStore,
        clock: NodeClock,
        mesh: Mesh,
        installer: Installer,
        sender: SnapshotSender,
        unfilled_index: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._raft = replica.raft
        self._store = store
        self._clock = clock
        self._mesh = mesh
        self._installer = installer
        self._sender = sender
        self._unfilled_index = unfilled_index
        self._started_at = clock.now()
        self._nursery: trio.Nursery | None = None
        self._answers: dict[str, SnapshotAvailability | str] = {}
        """Each member's last answer, or why it gave none."""
        self._asked_at: dict[str, float] = {}
        """When each member last asked this node."""
        self._sending: set[str] = set()
        self._problems: dict[str, str] = {}
        """Why the last transfer to a member failed, until that member has been told."""
        mesh.calls.serve(SNAPSHOT_WANTED, self._answer)

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as self._nursery:
            recheck_at = self._clock.now() + RECHECK_SECONDS
            while self._raft.repair.lacks_snapshot or self._raft.hard_state.repair is not None:
                await sleep(self._clock, POLL_SECONDS)
                is_idle = self._clock.now() - self._installer.received_at > STALLED_SECONDS
                if is_idle and not self._installer.is_busy:  # A second transfer ends the first.
                    await self._ask_members()
                if self._clock.now() >= recheck_at and not self._raft.election.hears_leader:
                    await self._recheck()
                    recheck_at = self._clock.now() + RECHECK_SECONDS
            self._installer.source = None
            await trio.sleep_forever()

    # Asking.

    @property
    def _wanted(self) -> SnapshotWanted | None:
        raft = self._raft
        if raft.repair.lacks_snapshot:
            return SnapshotWanted(raft.log.base_index, raft.log.base_term)
        is_unfilled = self._unfilled_index() == raft.log.last_index + 1
        if raft.hard_state.repair is not None and is_unfilled and not raft.election.hears_leader:
            return SnapshotWanted(raft.log.last_index + 1, 0)
        return None

    async def _ask_members(self) -> None:
        """Ask the members in turn, until one sends a snapshot.

        A member that is already preparing a snapshot is asked first, and the leader next.
        """
        installer = self._installer

        def rank(peer: str) -> tuple[bool, bool]:
            return peer != installer.source, peer != self._raft.leader_id

        for peer in sorted(self._mesh.status(), key=rank):
            wanted = self._wanted
            if wanted is None:
                break
            installer.source = peer
            answer = await self._ask(peer, wanted)
            if answer != self._answers.get(peer):
                _log.info("snapshot_wanted", index=wanted.index, peer=peer, **_fields(answer))
            self._answers[peer] = answer
            if isinstance(answer, SnapshotAvailability) and answer.sending:
                return
        installer.source = None

    async def _ask(self, peer: str, wanted: SnapshotWanted) -> SnapshotAvailability | str:
        if self._mesh.met(peer) is None:
            return "it is unreachable"
        try:
            return await self._mesh.calls.ask(peer, SNAPSHOT_WANTED, wanted, ASK_SECONDS)
        except NotMember:
            return "it does not know this node as a member"
        except NefiaError as error:
            return error.message

    def on_snapshot_ready(self, place: SnapshotMeta) -> None:
        """Give a snapshot that the installer has loaded to the core, in the next pass."""
        self._replica.post(partial(self._install, place))

    def _install(self, place: SnapshotMeta, now: float) -> None:
        if self._installer.is_ready(place):
            self._raft.snapshot_fetched(now, place)

    async def _recheck(self) -> None:
        """Reread the suspect files, and reopen the node if a read error was transient."""
        try:
            reinstated = False
            if self._raft.repair.lacks_snapshot:
                reinstated = await self._store.snapshots.reinstate()
            if reinstated or await self._store.salvageable():
                self._replica.fail(DataDamaged("suspect files are readable again; reloading them"))
        except NefiaError as error:
            _log.warning("recheck_failed", error=error.message)

    # Answering.

    def _answer(self, peer: str, wanted: SnapshotWanted) -> SnapshotAvailability:
        """Say what this node has, and start to send a snapshot if it can."""
        log = self._raft.log
        self._asked_at[peer] = self._clock.now()
        # After a failure the member is told once, so that it tries another.
        problem = self._problems.pop(peer, "")
        found = self._store.snapshots.available
        snapshot_index = found[0].place.index if found else 0
        has_state = not self._raft.repair.lacks_snapshot
        sending = peer in self._sending or self._sender.is_sending(peer)
        if not (sending or problem) and self._nursery is not None:
            if wanted.index <= max(snapshot_index, self._replica.applier.machine.applied_index):
                sending = True
                self._sending.add(peer)
                self._nursery.start_soon(self._send, peer, wanted.index)
            elif has_state and log.term_at(wanted.index) == wanted.term:
                # Without a leader, only this request shows that the entries are committed.
                sending = True
                learn = partial(self._raft.learn_committed, index=wanted.index, term=wanted.term)
                self._replica.post(learn)
        state_index = log.last_index if has_state else snapshot_index
        return SnapshotAvailability(state_index, log.first_index, log.last_index, sending, problem)

    async def _send(self, peer: str, minimum_index: int) -> None:
        try:
            await self._sender.transfer(peer, minimum_index)
        except NefiaError as error:
            self._problems[peer] = error.message[:MAX_PROBLEM_CHARACTERS]
            if isinstance(error, ChangeInProgress):
                self._restart_if_stuck_in_restore(peer)
        finally:
            self._sending.discard(peer)

    def _restart_if_stuck_in_restore(self, peer: str) -> None:
        """Restart the node if a restore keeps it from sending a snapshot, and nobody leads.

        Suppose that n1 and n2 have lost their snapshots, and that n3 lacks their last entry. Then
        none of them can lead, and so a restore that n3 has begun to apply never ends. A restart
        opens two ways out. First n3 copies the entries that continue its log (`tail_check`), after
        which it can lead. If its log has diverged, it applies the log again, and only as far as a
        member asks. It can take a snapshot there, unless the restore began earlier.
        """
        is_stuck = self._replica.applier.machine.restoring and self._raft.repair.is_long_leaderless
        if is_stuck and self._clock.now() - self._started_at > MIN_UPTIME_SECONDS:
            self._replica.end(
                DataDamaged(
                    f"{peer} needs a snapshot, which this node cannot take during an unfinished "
                    "restore; reloading the log"
                )
            )

    # Status.

    def annotate(self, status: Status) -> None:
        """Add `evidence.repair` while this node or another waits for a repair."""
        since = self._clock.now() - WAITING_SECONDS
        heard_at = self._raft.heard_at if self._raft.leader is None else math.inf
        waiting = [peer for peer, at in self._asked_at.items() if at > max(since, heard_at)]
        wanted = self._wanted
        lacks_snapshot = self._raft.repair.lacks_snapshot
        if lacks_snapshot:
            status.healthy = False
            status.applied_index = 0
            missing = Healing(first=1, last=self._raft.log.base_index)
            status.evidence.healing = status.evidence.healing or missing
        if wanted is None and not waiting:
            return
        answers = sorted(self._answers.items()) if wanted else []
        status.evidence.repair = Repair(
            lacks_snapshot=lacks_snapshot,
            wanted_index=wanted.index if wanted else None,
            members=[SnapshotOffer(id=peer, **_fields(answer)) for peer, answer in answers],
            waiting=sorted(waiting),
        )
