"""The definition of a mutant, and the kinds of mistakes that mutants make.

The numbers up to 18 are mistakes that Raft implementations have really made. The rest concern
nefia's services, repairs and access.
"""

from collections.abc import Sequence

from attrs import frozen

MISTAKES = {
    1: "vote not durable, or forgotten on stepping down in the same term",
    2: "entries of old terms committed by counting",
    3: "truncating on a stale append that does not conflict",
    4: "a heartbeat that commits an unverified suffix",
    5: "commit or match index going back",
    6: "counting messages instead of voters, pre-votes as votes, votes of another round",
    7: "a lease that survives a leadership transfer",
    8: "a lease checked by a coarse timer, or checked and then acted on later",
    9: "a pre-vote that changes state, or strands terms",
    10: "a configuration not rolled back when its entry is truncated",
    11: "a membership change before an entry of the own term is committed",
    12: "an identity reused with an empty log",
    13: "a crash between the steps of a snapshot",
    14: "a leader with a stalled disk that goes on heartbeating",
    15: "fsync tried again after it failed",
    16: "any certificate of the CA may speak Raft",
    17: "an unknown outcome tried again and applied twice",
    18: "applied index not atomic with the state, acknowledged before durable",
    19: "the services of two leaders at once",
    20: "a node counts although its log was corrupted",
    21: "what a node accepts ends the cluster, or makes states differ",
    22: "a stranger, a visitor or a lying member can do more than they may",
    23: "a task has two workers, or a worker exceeds its grant",
    24: "the leader is not eligible, while another node is",
    25: "sound data are erased, or a repair that is possible does not happen",
    27: "a leader without a lease keeps the majority from serving",
    28: "a push, a CA rotation or an invitation leaves the wrong files or members",
    29: "a peer reaches more than the access rules allow",
    30: "a worker loses work, or goes on without its lease",
    31: "a stored value is overwritten by a writer that has no right to it",
    32: "a service starts on other data than it has last written",
}


@frozen
class Edit:
    """Replaces `old`, which occurs exactly once, by `new` in `file`."""

    name: str
    file: str
    old: str
    new: str


def equal_lines(before: Sequence[str], after: Sequence[str]) -> int:
    """Return the number of lines before the first difference."""
    shorter = min(len(before), len(after))
    return next((index for index in range(shorter) if before[index] != after[index]), shorter)


@frozen
class Mutant:
    """Replaces `old` by `new` in `file`. `test_mutants_apply` checks that `old` occurs exactly
    once.

    `tests` are pytest node ids or files, of which one must fail. If `simulated` is true, the
    simulator must find a violation as well. It is false if the mistake lies outside the simulated
    code, or breaks no invariant under the simulated clients and faults.
    """

    mistake: int
    name: str
    file: str
    old: str
    new: str
    tests: tuple[str, ...]
    simulated: bool = True
    simulator: str = "core"
    """A key of `seeds.SIMULATORS`."""


def split_brain(
    topic: str, name: str, file: str, old: str, new: str, test: str, simulator: str = ""
) -> Mutant:
    """Return a mutant of fencing that `test` must notice, and `simulator` too if there is one."""
    name = f"{topic}: {name}"
    return Mutant(19, name, file, old, new, (test,), bool(simulator), simulator or "core")
