"""The faults of the core simulator, and how each ends."""

from collections.abc import Callable, Collection

from nefia.raft.configuration import Configuration
lazy from tests.simulation.core_network import Pair
lazy from tests.simulation.core_node import SimulatedNode
lazy from tests.simulation.core_simulator import Simulator

FOREVER_SECONDS = 1e9


class Faults:
    """Repeats each of the scenario's faults at random intervals."""

    def __init__(self, world: Simulator) -> None:
        self.world = world
        self._stopped = False
        kinds: dict[str, Callable[[], None]] = {
            "crash": self._crash,
            "crash_leader": self._crash_leader,
            "power_cut": self._power_cut,
            "pause": self._pause,
            "pause_leader": self._pause_leader,
            "partition": self._partition,
            "one_way": self._one_way,
            "isolate_leader": self._isolate_leader,
            "partial": self._partial,
            "lost_link": self._lost_link,
            "disk_hang": self._disk_hang,
            "disk_fail": self._disk_fail,
            "slow_disk": self._slow_disk,
            "wipe": self._wipe,
            "damage": self._corrupt_one,
            "false_unreachable": self._false_unreachable,
            "replay": world.network.replay,
            "slow_network": self._slow_network,
            "false_lost": self._false_lost,
            "brief_cut": self._brief_cut,
            "stalled_tcp": self._stalled_tcp,
        }
        # Taking a live leader for dead overrides stickiness, so leases may overlap. All other
        # properties must still hold.
        world.checkers.lease_exclusivity = "false_lost" not in dict(world.scenario.faults)
        for kind, interval in world.scenario.faults:
            self._repeat(kind, interval, kinds[kind])

    def _repeat(self, kind: str, interval: float, action: Callable[[], None]) -> None:
        world = self.world

        def again() -> None:
            if self._stopped:
                return
            world.count(f"fault {kind}")
            action()
            world.after(world.random.expovariate(1 / interval), again)

        world.after(world.random.expovariate(1 / interval), again)

    # Faults that immediately follow an event.

    def elected(self) -> None:
        self._cut_soon(self.world.scenario.cut_on_election)

    def transfer_sent(self) -> None:
        self._cut_soon(self.world.scenario.cut_on_transfer)

    def _cut_soon(self, chance: float) -> None:
        """Sometimes partition the network while the event's first messages are in flight."""
        world = self.world
        if chance and not self._stopped and world.random.random() < chance:
            cut = world.random.choice([self._isolate_leader, self._partition, self._one_way])
            delay = world.random.expovariate(1 / (4 * world.scenario.delay))
            world.after(delay, lambda: self._unless_stopped(cut))

    def _unless_stopped(self, action: Callable[[], None]) -> None:
        if not self._stopped:
            self.world.count("fault cut at a change of leaders")
            action()

    def _anyone(self) -> SimulatedNode | None:
        alive = self.world.alive()
        return self.world.random.choice(alive) if alive else None

    def _a_leader(self) -> SimulatedNode | None:
        leaders = self.world.leaders()
        return self.world.random.choice(leaders) if leaders else None

    # Processes.

    def _end(self, node: SimulatedNode | None) -> None:
        if node:
            node.end()
            self.world.after(self.world.random.uniform(0.05, 4.0), node.revive)

    def _crash(self) -> None:
        self._end(self._anyone())

    def _crash_leader(self) -> None:
        self._end(self._a_leader())

    def _power_cut(self) -> None:
        for node in self.world.alive():
            self._end(node)

    def _freeze(self, node: SimulatedNode | None) -> None:
        if node:
            seconds = self.world.random.uniform(0.05, 3.0)
            node.paused_until = max(node.paused_until, self.world.now + seconds)
            self.world.record(node.id, f"is paused for {seconds:.3f} s")

    def _pause(self) -> None:
        self._freeze(self._anyone())

    def _pause_leader(self) -> None:
        self._freeze(self._a_leader())

    # Networks.

    def _block(self, pairs: list[Pair]) -> None:
        seconds = self.world.random.uniform(0.2, 8.0)
        self.world.record("-", f"cut for {seconds:.2f} s: {pairs}")
        self.world.network.block(pairs, seconds)

    def _all_pairs(self) -> list[Pair]:
        return [(a, b) for a in self.world.nodes for b in self.world.nodes if a != b]

    def _partition(self) -> None:
        random = self.world.random
        side = {node_id for node_id in self.world.nodes if random.random() < 0.5}
        self._block([(a, b) for a, b in self._all_pairs() if (a in side) != (b in side)])

    def _one_way(self) -> None:
        pairs = self._all_pairs()
        if pairs:
            self._block(self.world.random.sample(pairs, self.world.random.randint(1, len(pairs))))

    def _isolate_leader(self) -> None:
        leader = self._a_leader()
        if leader is None:
            return
        pairs = [pair for pair in self._all_pairs() if leader.id in pair]
        # The leader may still be able to send, or to receive.
        kept = self.world.random.choice([0, 1, 2])
        if kept:
            pairs = [pair for pair in pairs if pair[kept - 1] == leader.id]
        self._block(pairs)

    def _partial(self) -> None:
        random = self.world.random
        pairs = [(a, b) for a, b in self._all_pairs() if a < b and random.random() < 0.4]
        self._block([*pairs, *((b, a) for a, b in pairs)])

    def _lost_link(self) -> None:
        """Partition one follower from a leader that all others reach (dissertation 4.2.3)."""
        leader = self._a_leader()
        peers = self.world.peers_of(leader.id) if leader else []
        if leader and peers:
            peer = self.world.random.choice(peers)
            timeout = self.world.scenario.options.heartbeat_timeout
            seconds = self.world.random.uniform(1.2, 3.0) * timeout
            self.world.network.block([(leader.id, peer), (peer, leader.id)], seconds)

    def _brief_cut(self) -> None:
        """Isolate a leader until its lease has lapsed. Its links return one by one."""
        world = self.world
        if leader := self._a_leader():
            for peer in world.peers_of(leader.id):
                seconds = world.random.uniform(0.9, 2.2) * world.scenario.options.leader_lease
                world.network.block([(leader.id, peer), (peer, leader.id)], seconds)

    def _stalled_tcp(self) -> None:
        """Let only datagrams pass for a while, at the end of which the leader may crash."""
        world = self.world
        seconds = world.random.uniform(0.5, 3.0) * world.scenario.options.leader_lease
        world.network.tcp_stalled_until = world.now + seconds
        if world.random.random() < 0.3:
            world.after(seconds, lambda: self._stopped or self._crash_leader())

    def _slow_network(self) -> None:
        self.world.network.slow_until = self.world.now + self.world.random.uniform(0.5, 5)

    def _false_unreachable(self) -> None:
        node = self._anyone()
        peers = self.world.peers_of(node.id) if node else []
        if node and peers:
            node.notice("unreachable", self.world.random.choice(peers), 0.0)

    def _false_lost(self) -> None:
        """Report a live leader as lost. Safety must not rely on a closed connection meaning
        death.
        """
        leader = self._a_leader()
        if leader is None:
            return
        if self.world.random.random() < 0.7:
            self._isolate_leader()
        for peer in self.world.peers_of(leader.id):
            if self.world.nodes[peer].raft and self.world.random.random() < 0.8:
                self.world.nodes[peer].notice("peer_lost", leader.id, 0.0)

    # Disks.

    def _disk_hang(self) -> None:
        node = self._anyone()
        if node:
            node.disk.hung_until = self.world.now + self.world.random.uniform(0.2, 5.0)
            self.world.record(node.id, "its disk hangs")
            if self.world.scenario.snapshot_rate:  # It then covers entries that are not stored.
                node.after(self.world.random.uniform(0.1, 0.5), node.take_snapshot)

    def _slow_disk(self) -> None:
        node = self._anyone()
        if node:
            node.disk.slow_until = self.world.now + self.world.random.uniform(1.0, 5.0)

    def _disk_fail(self) -> None:
        node = self._anyone()
        if node and not node.disk.writing:
            node.disk.fails_next = True

    def _wipe(self) -> None:
        outside = self.world.outsiders()
        if outside:
            node = self.world.nodes[self.world.random.choice(outside)]
            node.wipe()
            self.world.after(self.world.random.uniform(0.05, 1.0), node.revive)

    def _corrupt_one(self) -> None:
        """Corrupt one more log, provided that the other nodes can repair it."""
        nodes, random = self.world.nodes, self.world.random
        # A leader's loss causes an election, in which its vote matters.
        node = random.choice([*nodes.values(), *self.world.leaders()])
        others = nodes.keys() - {node.id}
        may_forget = self.world.has_intact_quorum(others)
        if not may_forget and not self._is_backed(node, others):
            return
        if node.raft and node.raft.leader and random.random() < 0.5:
            node.input(lambda raft, now: raft.resign(now, "its log is damaged"))
            node.take()
        node.corrupt(forget=may_forget and random.random() < 0.5)
        self.world.after(random.uniform(0.05, 2.0), node.revive)

    def _is_backed(self, node: SimulatedNode, others: Collection[str]) -> bool:
        """Return whether an intact voter has all of this node's entries, and so can get its
        vote.
        """
        disk = node.disk
        last = disk.last_index, disk.term_at(disk.last_index)
        voters = self.world.always_voters() & set(others)
        disks = [self.world.nodes[voter].disk for voter in sorted(voters)]
        return (
            self.world.has_intact_quorum(self.world.nodes)
            and not disk.writing
            and any(each.is_intact and each.term_at(last[0]) == last[1] for each in disks)
        )

    # Ending the faults.

    def _calm(self) -> None:
        self._stopped = True
        network = self.world.network
        network.heal()
        network.loss = network.duplication = 0.0
        network.delay = min(network.delay, self.world.scenario.options.heartbeat_timeout / 100)
        network.slow_until = network.tcp_stalled_until = 0.0

    def _end_faults_of(self, node: SimulatedNode) -> None:
        disk = node.disk
        disk.hung_until = disk.slow_until = 0.0
        disk.fails_next = False
        if node.raft is None or node.paused_until > self.world.now or disk.writing:
            # An old write may hang forever, so only a new process is sure to be healthy.
            if node.raft:
                node.end()
            node.start()

    def leave_a_quorum(self, configurations: list[Configuration]) -> set[str]:
        """Heal a majority and return it. Each other node stays broken in a random way."""
        world = self.world
        self._calm()
        chosen = world.choose_quorum(configurations)
        for node in world.nodes.values():
            if node.id in chosen:
                self._end_faults_of(node)
                continue
            ways: list[Callable[[SimulatedNode, set[str]], None]] = [
                self._dead,
                self._isolated,
                self._sends_only,
                self._receives_only,
                self._partly_isolated,
                self._hung,
            ]
            world.random.choice(ways)(node, chosen)
        for one in sorted(chosen):
            for other in sorted(chosen - {one}):
                world.nodes[one].notice("connected", other, world.random.uniform(0, 0.05))
        return chosen

    def _dead(self, node: SimulatedNode, chosen: set[str]) -> None:
        self.world.kept_down.add(node.id)
        if node.raft:
            node.end()

    def _isolated(self, node: SimulatedNode, chosen: set[str]) -> None:
        others = self.world.peers_of(node.id)
        self.world.network.block_forever([(node.id, o) for o in others])
        self.world.network.block_forever([(o, node.id) for o in others])

    def _sends_only(self, node: SimulatedNode, chosen: set[str]) -> None:
        others = self.world.peers_of(node.id)
        self.world.network.block_forever([(o, node.id) for o in others])

    def _receives_only(self, node: SimulatedNode, chosen: set[str]) -> None:
        others = self.world.peers_of(node.id)
        self.world.network.block_forever([(node.id, o) for o in others])

    def _partly_isolated(self, node: SimulatedNode, chosen: set[str]) -> None:
        """Partition the node from some of the others."""
        some = [peer for peer in self.world.peers_of(node.id) if self.world.random.random() < 0.5]
        self.world.network.block_forever([(node.id, peer) for peer in some])
        self.world.network.block_forever([(peer, node.id) for peer in some])

    def _hung(self, node: SimulatedNode, chosen: set[str]) -> None:
        node.disk.hung_until = self.world.now + FOREVER_SECONDS

    def heal_all(self) -> None:
        self._calm()
        self.world.kept_down.clear()
        for node in self.world.nodes.values():
            self._end_faults_of(node)
