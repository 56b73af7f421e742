"""The mechanisms that keep two services from running at once, each removed in a patched copy.

python -m tests.trials.failovers --mutants
"""

from __future__ import annotations

from collections.abc import Mapping

from attrs import field, frozen

from tests.lab.patched import Patch


@frozen
class Mutant(Patch):
    """`kind` is the failover that exposes the missing mechanism, with the settings `raft`."""

    kind: str
    raft: Mapping[str, str] = field(factory=dict)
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
        "nefia/guard/state_machine.py",
        "FENCE_AT = 0.5",
        "FENCE_AT = 50",
        "kill_stubborn",
    ),
    "nobody sweeps behind a killed guard": Mutant(
        "nefia/guard/linux/processes.py",
        "    if group is not None and cgroups.is_populated(group):",
        "    return False\n    if False:",
        "guard",
        also=(Patch("nefia/guard/watchdog.py", "yield partial(cgroups.kill, group)", "pass"),),
    ),
}
