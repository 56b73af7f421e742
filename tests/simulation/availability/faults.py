"""The lasting and recurring faults."""

from enum import StrEnum

from attrs import frozen

from tests.simulation.daemon_world import Pair


class Kind(StrEnum):
    CRASH = "crash"
    RESTARTED = "restarted"
    """This takes the place of a crash once the node runs again."""
    SWITCHOVER = "switchover to"
    """An operator sends the lead to a node, whatever its faults."""
    FREEZE = "freeze"
    PAUSES = "pausing daemon"
    TURNS = "pauses in turn of"
    """Several daemons pause, one after the other, as on an overcommitted host."""
    UNFIT = "failed check"
    SLOW_START = "slow start"
    STALLED = "stalled disk"
    SLOW = "slow disk"
    CUT = "cut"
    FLAP = "flapping link"
    DELAY = "delay"
    NARROW = "narrow link of"
    """The nodes' links have a bandwidth and a queue, and a client keeps making large changes."""
    MTU = "loss of large packets"
    UDP = "loss of UDP"
    TCP = "loss of TCP"
    PORT = "closed port"
    DIALS = "loss of new connections"


@frozen
class Fault:
    """It affects either `nodes`, or the traffic from the first to the second node of `pairs`."""

    kind: Kind
    nodes: tuple[str, ...] = ()
    pairs: tuple[Pair, ...] = ()
    seconds: float = 0.0
    """The length of a sync, a start, a queue, a recurring cut or freeze, or an added round trip."""
    pause: float = 0.0
    """The time between two cuts, freezes or large changes."""
    jitter: float = 0.0
    """The most that a round trip gains besides `seconds`."""
    megabits: float = 0.0
    """What a narrow link carries in a second."""

    @property
    def bytes_per_second(self) -> float:
        return self.megabits * 1e6 / 8

    @property
    def round_seconds(self) -> float:
        """The time after which a recurring fault has met each of its nodes or links."""
        turns = len(self.nodes) if self.kind is Kind.TURNS else 1
        return turns * (self.seconds + self.pause)

    def touches(self, one: str, other: str) -> bool:
        """Return whether the fault affects the link between two nodes."""
        # To the other nodes, a pausing daemon looks like a flapping link.
        if self.kind in (Kind.PAUSES, Kind.TURNS, Kind.NARROW):
            return one != other and (one in self.nodes or other in self.nodes)
        return (one, other) in self.pairs or (other, one) in self.pairs

    def __str__(self) -> str:
        both = [f"{a}-{b}" for a, b in self.pairs if (b, a) in self.pairs and a < b]
        one_way = [f"{a}>{b}" for a, b in self.pairs if (b, a) not in self.pairs]
        words = [self.kind, *self.nodes, *both, *one_way]
        if self.megabits:
            words.append(f"{self.megabits:g} Mbit/s, queue")
        if self.seconds:
            words.append(f"{self.seconds:.3f} s")
        if self.jitter:
            words.append(f"to {self.seconds + self.jitter:.3f} s")
        if self.pause:
            words.append(f"every {self.seconds + self.pause:.3f} s")
        return " ".join(words)
