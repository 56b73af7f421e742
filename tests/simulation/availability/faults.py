"""The lasting and recurring faults."""

from __future__ import annotations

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
    UNFIT = "failed check"
    SLOW_START = "slow start"
    STALLED = "stalled disk"
    SLOW = "slow disk"
    CUT = "cut"
    FLAP = "flapping link"
    DELAY = "delay"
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
    """The length of a sync, a start, a recurring cut or freeze, or what a round trip gains."""
    pause: float = 0.0
    """The time between two cuts or freezes."""
    jitter: float = 0.0
    """The most that a round trip gains besides `seconds`."""

    def touches(self, one: str, other: str) -> bool:
        """Return whether the fault affects the link between two nodes."""
        if self.kind is Kind.PAUSES:  # To the others, this looks like a flapping link.
            return one != other and (one in self.nodes or other in self.nodes)
        return (one, other) in self.pairs or (other, one) in self.pairs

    def __str__(self) -> str:
        both = [f"{a}-{b}" for a, b in self.pairs if (b, a) in self.pairs and a < b]
        one_way = [f"{a}>{b}" for a, b in self.pairs if (b, a) not in self.pairs]
        words = [self.kind, *self.nodes, *both, *one_way]
        if self.seconds:
            words.append(f"{self.seconds:.3f} s")
        if self.jitter:
            words.append(f"to {self.seconds + self.jitter:.3f} s")
        if self.pause:
            words.append(f"every {self.seconds + self.pause:.3f} s")
        return " ".join(words)
