"""A small cluster of `Raft` objects that a test drives step by step.

Nothing happens by itself. A test ticks, proposes and partitions, and `deliver` runs until no
message is left. Writes are durable at once, except on the nodes in `slow_disks`.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from random import Random

from nefia.raft.configuration import Configuration, Member
from nefia.raft.core import Raft
from nefia.raft.effects import Effects, Notice, ReadReady, SendSnapshot, Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.log import Log
from nefia.raft.messages import Message
from nefia.raft.timing import Options
from nefia.raft.validation import ProtocolViolation
from tests.raft.disk import Disk

MAX_STEPS = 10_000
"""The most deliveries, timers or writes that one call may process."""

NO_MEMBERS = Configuration()


def member(node_id: str, *, voter: bool, promote: bool = False) -> Member:
    return Member(node_id, f"{node_id}:9700", voter, promote, instance=f"{node_id}.0")


def members(voters: str, learners: str = "") -> Configuration:
    """`members("abc", "d")`: three voters and a learner. Ids are single letters."""
    return Configuration(
        [member(i, voter=True) for i in voters] + [member(i, voter=False) for i in learners]
    )


def log_of(configuration: Configuration, *terms: int) -> Log:
    """Return a log with `configuration` in term 1, followed by one command for each term."""
    log = Log()
    log.append([Entry(1, 1, configuration)])
    log.append([Entry(i, term, b"%d" % i) for i, term in enumerate(terms, 2)])
    return log


class Cluster:
    """The nodes, their disks and the network between them.

    * `nodes`: the running nodes.
    * `dropped`: the (sender, recipient) pairs whose messages are lost.
    * `queue`: the messages in flight, oldest first.
    * `sent`: all messages ever sent.
    * `writes`: the writes in progress on slow disks.
    * `refused`: the protocol violations that recipients have raised.
    """

    def __init__(
        self,
        configuration: Configuration = NO_MEMBERS,
        *,
        logs: dict[str, tuple[int, ...]] | None = None,
        terms: dict[str, int] | None = None,
        votes: dict[str, str] | None = None,
        options: Options | None = None,
    ) -> None:
        self.now = 0.0
        self.options = options or Options()
        self.nodes: dict[str, Raft] = {}
        self.disks: defaultdict[str, Disk] = defaultdict(Disk)
        self.queue: deque[Message] = deque()
        self.sent: list[Message] = []
        self.refused: list[ProtocolViolation] = []
        self.dropped: set[tuple[str, str]] = set()
        self.slow_disks: set[str] = set()
        self.writes: dict[str, Write] = {}
        self.committed: defaultdict[str, list[Entry]] = defaultdict(list)
        self.reads: defaultdict[str, list[ReadReady]] = defaultdict(list)
        self.snapshots: list[SendSnapshot] = []
        self.notices: defaultdict[str, list[Notice]] = defaultdict(list)
        self._incarnations: Counter[str] = Counter()
        for node_id in sorted(configuration.ids):
            log = log_of(configuration, *(logs or {}).get(node_id, ()))
            term = max((terms or {}).get(node_id, 1), log.last_term)
            hard_state = HardState(term, (votes or {}).get(node_id))
            self.add(node_id, Disk(hard_state, None, list(log.from_index(1))))

    def __getitem__(self, node_id: str) -> Raft:
        if node_id not in self.nodes:
            raise KeyError(f"{node_id} is down" if node_id in self.disks else f"no node {node_id}")
        return self.nodes[node_id]

    # Processes.

    def add(self, node_id: str, disk: Disk) -> None:
        """Start a node from `disk`. It replaces any node with the same id."""
        self.disks[node_id] = disk
        self._incarnations[node_id] = 0
        self.start(node_id)

    def start(self, node_id: str) -> None:
        self._incarnations[node_id] += 1
        disk = self.disks[node_id]
        self.nodes[node_id] = Raft(
            node_id=node_id,
            options=self.options,
            random=Random(f"{node_id} {self._incarnations[node_id]}"),
            now=self.now,
            hard_state=disk.hard_state,
            log=disk.whole_log(),
        )

    def crash(self, node_id: str) -> None:
        """Lose the node's pending write. Messages that it has sent stay in flight."""
        del self.nodes[self[node_id].node_id]
        self.writes.pop(node_id, None)

    # Driving.

    def perform(self, node_id: str) -> Effects:
        """Perform the node's effects until there are no more, and return the first batch."""
        first = None
        for _ in range(MAX_STEPS):
            raft = self[node_id]
            effects = raft.take()
            first = first or effects
            self.note(node_id, effects)
            for message in effects.send:
                self.post(message)
            if effects.write:
                self.writes[node_id] = effects.write
                if node_id not in self.slow_disks:
                    self._complete_write(node_id)
                    continue
            if raft.applied_index < raft.commit_index and raft.deadline <= self.now:
                raft.tick(self.now)
            else:
                return first
        raise AssertionError(f"{node_id} never falls silent")

    def note(self, node_id: str, effects: Effects) -> None:
        """Record a batch of effects before any of them is performed."""
        self.committed[node_id] += effects.committed
        self.reads[node_id] += effects.reads
        self.snapshots += effects.snapshots
        self.notices[node_id] += effects.notices

    def finish_write(self, node_id: str) -> None:
        """Complete the write in progress on the node's slow disk."""
        self._complete_write(node_id)
        self.perform(node_id)

    def _complete_write(self, node_id: str) -> None:
        raft = self[node_id]
        if node_id not in self.writes:
            raise ValueError(f"{node_id} writes nothing")
        write = self.writes.pop(node_id)
        self.disks[node_id].apply(write)
        raft.persisted(self.now, write.sequence)

    def post(self, message: Message) -> None:
        self.sent.append(message)
        if (message.sender, message.recipient) not in self.dropped:
            self.queue.append(message)

    def arrive(self, message: Message) -> None:
        """Deliver one message from the queue. It is lost if its recipient is down."""
        self.queue.remove(message)
        if message.recipient in self.nodes:
            try:
                self.nodes[message.recipient].step(self.now, message)
            except ProtocolViolation as violation:
                self.refused.append(violation)
            self.perform(message.recipient)

    def deliver(self) -> None:
        """Deliver messages until the queue is empty."""
        for node_id in self.nodes:
            self.perform(node_id)
        for _ in range(MAX_STEPS):
            if not self.queue:
                return
            self.arrive(self.queue[0])
        raise AssertionError("the cluster never falls silent")

    def collect(self, node_id: str) -> list[Message]:
        """Return the messages that the node sends now, and empty the queue."""
        before = len(self.sent)
        self.perform(node_id)
        said = [m for m in self.sent[before:] if m.sender == node_id]
        self.queue.clear()
        return said

    def cut(self, ones: Iterable[str], others: Iterable[str]) -> None:
        others = list(others)
        for one in ones:
            self.dropped |= {(one, other) for other in others}
            self.dropped |= {(other, one) for other in others}

    def wake(self, node_id: str) -> None:
        """Run the node's timers that are due."""
        self[node_id].tick(self.now)
        self.perform(node_id)

    def tick(self, node_id: str) -> None:
        self.wake(node_id)
        self.deliver()

    def pass_time(self, seconds: float) -> None:
        """Advance the time on all nodes. Messages arrive without delay."""
        end = self.now + seconds
        for _ in range(MAX_STEPS):
            due = min((raft.deadline for raft in self.nodes.values()), default=math.inf)
            if due > end:
                self.now = end
                return
            self.now = max(self.now, due)
            for node_id, raft in self.nodes.items():
                if raft.deadline <= self.now:
                    self.tick(node_id)
        raise AssertionError("time does not pass")

    def elect(self, node_id: str) -> Raft:
        """Wait until all nodes have timed out on the leader, then let `node_id` campaign first."""
        raft = self.nodes[node_id]
        self.now += 1.2
        for other in self.nodes.values():
            if other.leader:
                other.tick(self.now)
        self.queue.clear()
        self.now = max(self.now, raft.election.due)
        self.tick(node_id)
        return raft

    # Queries.

    def said[Kind](self, node_id: str, kind: type[Kind]) -> list[Kind]:
        return [m for m in self.sent if m.sender == node_id and isinstance(m, kind)]

    def commands(self, node_id: str) -> list[bytes]:
        return [e.payload for e in self.committed[node_id] if isinstance(e.payload, bytes)]

    def leaders(self) -> list[str]:
        return [node_id for node_id, raft in self.nodes.items() if raft.leader]


def snapshot_at(raft: Raft, index: int) -> SnapshotMeta:
    term = raft.log.term_at(index)
    assert term is not None
    configuration_index, configuration = raft.log.configuration_at(index)
    return SnapshotMeta(index, term, configuration, configuration_index)
