"""The mechanisms that keep two services from running at once, each removed in a patched copy."""

from contextlib import chdir
from pathlib import Path

from attrs import field, frozen

from tests.end_to_end.failovers import KINDS, OverlapError, staged
from tests.lab.patched import Patch, patched_tree

TRIALS = 5


@frozen
class Mutant(Patch):
    """`kind` is the failover that exposes the missing mechanism, with the settings `raft`."""

    kind: str
    raft: dict[str, str] = field(factory=dict)
    also: tuple[Patch, ...] = ()
    """These remove what would stand in for the mechanism."""


LONG_BUDGET = {"heartbeat_timeout": "3s", "election_timeout": "3s"}
"""With these, the service outlives its daemon by over a second, although the crash is seen at
once.
"""


MUTANTS = {
    "no wait for predecessors": Mutant(
        "nefia/services/turn.py",
        "self._clock.deadline_scope(raft.leader.predecessors_end_at)",
        "self._clock.deadline_scope(0.0)",
        "kill_stubborn",
        LONG_BUDGET,
    ),
    "released is taken for granted": Mutant(
        "nefia/services/turn.py",
        "if not machine.service_lease.is_released_for(raft.term):",
        "if False:",
        "kill_stubborn",
        LONG_BUDGET,
    ),
    "the guard does not act at the end of the lease": Mutant(
        "nefia/guard/state_machine.py",
        "stage.lease_end = lease_end, lease_end + extension",
        "stage.lease_end = lease_end + 60, lease_end + 60",
        "freeze",
    ),
    "the guard uses no force": Mutant(
        "nefia/guard/stop_budget.py",
        "FENCE_AT = 0.5",
        "FENCE_AT = 50",
        "kill_stubborn",
    ),
    "nobody sweeps behind a killed guard": Mutant(
        "nefia/guard/processes.py",
        "    if group is not None and cgroups.is_populated(group):",
        "    return False\n    if False:",
        "guard",
        also=(Patch("nefia/guard/watchdog.py", "yield partial(cgroups.kill, group)", "pass"),),
    ),
}


def violation(directory: Path, mutant: Mutant) -> str:
    """Return the first overlap in a few failovers with the mutant, or "" if there is none."""
    kind = KINDS[mutant.kind]
    with (
        patched_tree(mutant, *mutant.also) as tree,
        chdir(tree),
        staged(directory, kind, mutant.raft) as scene,
    ):
        try:
            for _ in range(TRIALS):
                scene.fail_over(kind)
        except OverlapError as error:
            return str(error)
    return ""
