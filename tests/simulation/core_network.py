"""The core simulator's network. It loses, delays, reorders and duplicates messages, and can be
partitioned in one direction."""

from collections import Counter, deque
from collections.abc import Iterable

from nefia.net.bypass import DATAGRAM_MESSAGES
from nefia.raft.messages import (
    AppendReply,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVoteReply,
    VoteReply,
)
lazy from tests.simulation.core_simulator import Simulator

REMEMBERED_MESSAGES = 500
"""How many messages are kept to be replayed later."""

DOUBLE_LATE_TIMEOUTS = 2.0
"""A duplicate arrives up to this many heartbeat timeouts late. A dead leader's messages thus keep
its followers waiting even after the network has healed."""

Pair = tuple[str, str]
# A message, with the instances of its sender and recipient at the time of sending.
Envelope = tuple[Message, str, str]

REPLIES = (PreVoteReply, VoteReply, AppendReply, HeartbeatReply, InstallSnapshotReply)


class Network:
    """`cut` counts the faults that currently block each (sender, recipient) pair."""

    def __init__(self, world: Simulator) -> None:
        self.world = world
        self.cut: Counter[Pair] = Counter()
        self.loss = world.scenario.loss
        self.duplication = world.scenario.duplication
        self.delay = world.scenario.delay
        self.slow_until = self.tcp_stalled_until = 0.0
        self.old: deque[Envelope] = deque(maxlen=REMEMBERED_MESSAGES)

    def is_open(self, sender: str, recipient: str) -> bool:
        return self.cut[sender, recipient] == 0

    def both_ways(self, one: str, other: str) -> bool:
        return self.is_open(one, other) and self.is_open(other, one)

    def send(self, message: Message) -> None:
        world, random = self.world, self.world.random
        world.count("messages sent")
        nodes = world.nodes
        recipient = nodes.get(message.recipient)
        if recipient is None:
            return
        envelope = (message, nodes[message.sender].instance, recipient.instance)
        self.old.append(envelope)
        if not self.is_open(message.sender, message.recipient) or random.random() < self.loss:
            world.count("fault message lost")
            return
        if world.now < self.tcp_stalled_until and type(message) not in DATAGRAM_MESSAGES:
            world.count("fault message lost")
            return
        self.post(envelope, self._latency())
        if random.random() < self.duplication:
            world.count("fault message doubled")
            late = DOUBLE_LATE_TIMEOUTS * world.scenario.options.heartbeat_timeout
            self.post(envelope, self._latency() + random.uniform(0, late))

    def _latency(self) -> float:
        random = self.world.random
        mean = self.delay * (10 if self.world.now < self.slow_until else 1)
        tail = 20 if random.random() < 0.01 else 1
        return random.expovariate(1 / mean) * tail

    def post(self, envelope: Envelope, delay: float) -> None:
        self.world.after(delay, lambda: self._deliver(envelope))

    def _deliver(self, envelope: Envelope) -> None:
        message, sender_instance, recipient_instance = envelope
        nodes = self.world.nodes
        sender, recipient = nodes[message.sender], nodes[message.recipient]
        if not self.is_open(message.sender, message.recipient):
            self.world.count("fault message lost")
            return
        if recipient.instance != recipient_instance or recipient.raft is None:
            return
        # A wiped node's replies concern a different log, so a node that knows it by another
        # instance must not count them. Its requests and its leadership are harmless.
        if isinstance(message, REPLIES):
            member = recipient.raft.log.configuration.get(message.sender)
            if member and member.instance and member.instance != sender_instance:
                return
            if sender.instance != sender_instance:
                return
        if isinstance(message, InstallSnapshot):
            snapshot = message.snapshot
            staged = (snapshot.index, snapshot.term) in recipient.disk.staged
            if not staged and snapshot.index > recipient.raft.commit_index:
                return  # A driver drops the message if it lacks the snapshot's data.
        recipient.receive(message)

    def replay(self) -> None:
        """Deliver an old message again."""
        if self.old:
            self.post(self.world.random.choice(self.old), self._latency())

    # Partitions.

    def block(self, pairs: Iterable[Pair], seconds: float) -> None:
        """Block these directions for `seconds`. Their connections break, and reconnect later."""
        blocked = sorted(set(pairs))
        self.cut.update(blocked)
        for pair in blocked:
            self._notice("unreachable", *pair, chance=0.5)
        self.world.after(seconds, lambda: self._unblock(blocked))

    def block_forever(self, pairs: Iterable[Pair]) -> None:
        self.cut.update(sorted(set(pairs)))

    def _unblock(self, pairs: list[Pair]) -> None:
        for pair in pairs:
            self.cut[pair] = max(0, self.cut[pair] - 1)
        for one, other in pairs:
            if self.both_ways(one, other):
                self._notice("connected", one, other, chance=0.8)

    def heal(self) -> None:
        """Open all directions. The pending unblocking of a fault then has no effect."""
        self.cut.clear()

    def _notice(self, kind: str, one: str, other: str, chance: float) -> None:
        random = self.world.random
        for node_id, peer in ((one, other), (other, one)):
            if random.random() < chance:
                self.world.nodes[node_id].notice(kind, peer, random.uniform(0.0, 0.05))
