"""Mistakes that give a task to two workers, or let a worker do more than it was granted."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

RELEASES = "tests/node/test_node_releases.py"
DEDUPLICATION = ("tests/state/test_deduplication.py",)
CLAIMS = "nefia/admin/actions/queue.py"
GATE = "nefia/admin/worker_gate.py"
WORKERS = "tests/admin/test_worker_gate.py"


def _mutant(name: str, file: str, old: str, new: str, tests: tuple[str, ...]) -> Mutant:
    return Mutant(23, name, file, old, new, tests, simulated=False)


QUEUE_MUTANTS = (
    _mutant(
        "a task is taken back from who has asked for it again",
        "nefia/state/deduplication.py",
        "claim is None or claim.delivery is SEVERAL:",
        "claim is None:",
        DEDUPLICATION,
    ),
    _mutant(
        "release: it undoes any delivery of the claim",
        "nefia/state/deduplication.py",
        "if isinstance(release, ReleaseDelivery) and claim.delivery != release.delivery:",
        "if False:",
        ("tests/simulation/test_daemon.py::test_workers_keep_the_tasks_that_they_have_read",),
    ),
    _mutant(
        "release: a retry of a named delivery goes unnoticed",
        "nefia/state/deduplication.py",
        " or retry.delivery != first.delivery",
        "",
        DEDUPLICATION,
    ),
    _mutant(
        "release: a leader acts for the client of a follower",
        CLAIMS,
        "            if claim.delivery:",
        "            if claim := replace(claim, **self.delivery_of(claim)):",
        (f"{RELEASES}::test_a_leader_does_not_release_for_a_follower_that_goes_on",),
    ),
    _mutant(
        "workers' socket: any action passes",
        GATE,
        "if request.action not in SERVED:",
        "if False:",
        (f"{WORKERS}::test_every_other_action_is_refused",),
    ),
    _mutant(
        "workers' socket: a grant to push lets a client finish tasks",
        GATE,
        "extend_ack_or_fail.id, self.claim)",
        "extend_ack_or_fail.id, {*self.claim, *self.push})",
        (f"{WORKERS}::test_a_task_is_served_by_its_queue",),
    ),
)
