"""The lasting and recurring faults, and how they are drawn."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from itertools import permutations
from random import Random

from attrs import frozen

from tests.simulation.availability.bounds import HARMLESS_CUT_SECONDS, RESUMED_CUT_SECONDS
from tests.simulation.daemon_world import Pair

SYNC_SECONDS = ((0.05, 0.5), (0.5, 1.0), (1.0, 2.0), (2.0, 2.0))
CUT_SECONDS = (
    (0.05, HARMLESS_CUT_SECONDS),
    (0.5, RESUMED_CUT_SECONDS),
    (RESUMED_CUT_SECONDS, 0.9),
    (0.9, 2.0),
)
"""Each of these ranges is equally likely."""
PAUSE_SECONDS = (1.0, 4.0)


class Kind(StrEnum):
    CRASH = "crash"
    FREEZE = "freeze"
    UNFIT = "failed check"
    STALLED = "stalled disk"
    SLOW = "slow disk"
    CUT = "cut"
    FLAP = "flapping link"
    MTU = "loss of large packets"
    UDP = "loss of UDP"
    TCP = "loss of TCP"
    PORT = "closed port"
    DIALS = "loss of new connections"


WEIGHTS = dict.fromkeys(Kind, 1) | {
    Kind.CRASH: 3,
    Kind.SLOW: 4,
    Kind.CUT: 3,
    Kind.FLAP: 4,
    Kind.MTU: 2,
}


@frozen
class Fault:
    """It affects either `nodes`, or the traffic from the first to the second node of `pairs`.

    `seconds` is the length of a sync or of a recurring cut, and `pause` the time between two cuts.
    """

    kind: Kind
    nodes: tuple[str, ...] = ()
    pairs: tuple[Pair, ...] = ()
    seconds: float = 0.0
    pause: float = 0.0

    def touches(self, one: str, other: str) -> bool:
        return (one, other) in self.pairs or (other, one) in self.pairs

    def __str__(self) -> str:
        both = [f"{a}-{b}" for a, b in self.pairs if (b, a) in self.pairs and a < b]
        one_way = [f"{a}>{b}" for a, b in self.pairs if (b, a) not in self.pairs]
        words = [self.kind, *self.nodes, *both, *one_way]
        if self.seconds:
            words.append(f"{self.seconds:.2f} s")
        if self.pause:
            words.append(f"every {self.seconds + self.pause:.2f} s")
        return " ".join(words)


def draw_fault(random: Random, victim: str, names: Sequence[str]) -> Fault:
    """Return a fault of `victim`, or now and then one that others have as well or instead."""
    kind = random.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
    others = [name for name in names if name != victim]
    some = random.choice([others, others, random.sample(others, random.randint(1, len(others)))])
    out, back = [(victim, other) for other in some], [(other, victim) for other in some]
    pairs = tuple(random.choice([*[out + back] * 3, out, back, list(permutations(names, 2))]))
    match kind:
        case Kind.CRASH | Kind.FREEZE | Kind.UNFIT | Kind.STALLED:
            return Fault(kind, (victim,))
        case Kind.SLOW:
            nodes = tuple(random.choice([[victim], some, names]))
            return Fault(kind, nodes, seconds=random.uniform(*random.choice(SYNC_SECONDS)))
        case Kind.FLAP:
            seconds = random.uniform(*random.choice(CUT_SECONDS))
            return Fault(kind, pairs=pairs, seconds=seconds, pause=random.uniform(*PAUSE_SECONDS))
        case _:
            return Fault(kind, pairs=pairs)
