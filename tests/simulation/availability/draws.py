"""Draws faults and their times.

A mistake often shows only in a narrow window beside a timeout. For example, a leader whose round
trip is 410 to 490 ms gets each lease of 500 ms, and loses it before the next. So many times are
drawn close to a timeout, its half or its double.
"""

from collections.abc import Sequence
from itertools import permutations
from random import Random

from nefia.raft.timing import Options
from tests.simulation.availability.bounds import (
    HARMLESS_CUT_SECONDS,
    RESUMED_CUT_SECONDS,
    SINGLE_CUT_PAUSE_SECONDS,
    round_trip_limit,
)
from tests.simulation.availability.faults import Fault, Kind
from tests.simulation.daemon_world import Pair

WEIGHTS = dict.fromkeys(Kind, 1) | {
    Kind.CRASH: 4,
    Kind.RESTARTED: 0,
    Kind.SWITCHOVER: 3,
    Kind.PAUSES: 2,
    Kind.TURNS: 3,
    Kind.NARROW: 2,
    Kind.SLOW_START: 2,
    Kind.SLOW: 4,
    Kind.CUT: 3,
    Kind.FLAP: 4,
    Kind.DELAY: 3,
    Kind.MTU: 2,
}

NEAR_CHANCE = 0.6
"""The chance that a time is near a timeout, and not from one of the ranges below."""
FACTORS = (0.5, 1.0, 1.0, 2.0)
NEARNESS = (0.8, 1.2)

Ranges = Sequence[tuple[float, float]]
"""Each range is equally likely."""

SYNC_SECONDS: Ranges = ((0.05, 0.5), (0.5, 1.0), (1.0, 2.0), (2.0, 2.0))
CUT_SECONDS: Ranges = (
    (0.05, HARMLESS_CUT_SECONDS),
    (0.5, RESUMED_CUT_SECONDS),
    (RESUMED_CUT_SECONDS, 0.9),
    (0.9, 2.0),
)
PAUSE_SECONDS: Ranges = ((SINGLE_CUT_PAUSE_SECONDS, 4.0),)
TURN_PAUSE_SECONDS = (0.5, 2.0)
"""These are short, because it takes many rounds of pauses to see the lead circulate."""
ROUND_TRIP_SECONDS: Ranges = ((0.02, 0.3), (0.3, 0.6), (0.3, 0.6), (0.6, 1.5))
START_SECONDS: Ranges = ((0.1, 1.0), (1.0, 5.0))
QUEUE_SECONDS: Ranges = ((0.02, 0.3), (0.3, 1.0))
MEGABITS = (2.0, 5.0, 10.0)

MAX_SYNC_SECONDS = 2.4
"""A disk that needs more than 2.5 s, on its node's clock, is documented to count as stalled."""
JITTER_SHARES = (0.0, 0.0, 0.1, 0.5)


def draw_kind(random: Random) -> Kind:
    return random.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]


def draw_fault(
    random: Random,
    kind: Kind,
    victim: str,
    names: Sequence[str],
    servers: Sequence[str],
    options: Options,
) -> Fault:
    """Return a fault of `victim`, or now and then one that others have as well or instead."""

    def time(ranges: Ranges) -> float:
        if random.random() < NEAR_CHANCE:
            return _near_a_timeout(random, options)
        return random.uniform(*random.choice(ranges))

    others = [name for name in names if name != victim]
    some = random.choice([others, others, random.sample(others, random.randint(1, len(others)))])
    nodes = tuple(random.choice([[victim], some, names]))
    pairs = _draw_pairs(random, victim, some, names)
    match kind:
        case Kind.CRASH | Kind.SWITCHOVER | Kind.FREEZE | Kind.UNFIT | Kind.STALLED:
            return Fault(kind, (victim,))
        case Kind.PAUSES:
            return Fault(kind, (victim,), seconds=time(CUT_SECONDS), pause=time(PAUSE_SECONDS))
        case Kind.TURNS:
            nodes = tuple(random.choice([servers, servers, [victim, random.choice(others)]]))
            # A shorter pause costs no lease, and after a longer one, Raft decides alone.
            lapse = random.uniform(options.leader_lease, options.heartbeat_timeout)
            seconds = random.choice([lapse, lapse, time(CUT_SECONDS)])
            return Fault(kind, nodes, seconds=seconds, pause=random.uniform(*TURN_PAUSE_SECONDS))
        case Kind.NARROW:
            nodes = tuple(random.choice([[victim], [random.choice(others)], some, names]))
            pause = random.uniform(*random.choice(PAUSE_SECONDS))
            megabits = random.choice(MEGABITS)
            return Fault(kind, nodes, seconds=time(QUEUE_SECONDS), pause=pause, megabits=megabits)
        case Kind.SLOW_START:
            return Fault(kind, nodes, seconds=time(START_SECONDS))
        case Kind.SLOW:
            return Fault(kind, nodes, seconds=min(time(SYNC_SECONDS), MAX_SYNC_SECONDS))
        case Kind.FLAP:
            return Fault(kind, pairs=pairs, seconds=time(CUT_SECONDS), pause=time(PAUSE_SECONDS))
        case Kind.DELAY:
            seconds = time(ROUND_TRIP_SECONDS)
            jitter = seconds * random.choice(JITTER_SHARES)
            return Fault(kind, pairs=pairs, seconds=seconds, jitter=jitter)
        case _:
            return Fault(kind, pairs=pairs)


def _near_a_timeout(random: Random, options: Options) -> float:
    timeouts = {
        round_trip_limit(options),
        options.leader_lease,
        options.heartbeat_timeout,
        options.election_timeout,
    }
    return random.choice(sorted(timeouts)) * random.choice(FACTORS) * random.uniform(*NEARNESS)


def _draw_pairs(
    random: Random, victim: str, some: Sequence[str], names: Sequence[str]
) -> tuple[Pair, ...]:
    """Return the links between `victim` and `some`, in one direction or both, or all links."""
    out = [(victim, other) for other in some]
    back = [(other, victim) for other in some]
    both = out + back
    every = list(permutations(names, 2))
    return tuple(random.choice([both, both, both, out, back, every]))
