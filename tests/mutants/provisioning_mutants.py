"""Mistakes in pushes, renewals, CA rotations and invitations."""

from tests.mutants.mistakes import Mutant

PUSHES = "tests/node/push/test_push.py"
TRIALS = "tests/daemon/test_trials.py"


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(28, f"provisioning: {name}", file, old, new, (test,), simulator="provisioning")


PROVISIONING_MUTANTS = (
    _mutant(
        "an installation leaves a file out",
        "nefia/config/push/store.py",
        '{"paths": [*map(str, files)]}',
        '{"paths": [*map(str, files)][1:]}',
        f"{PUSHES}::test_a_follower_pushes_to_all_without_a_failover",
    ),
    Mutant(
        28,
        "provisioning: a push renames the files under the running services",
        "nefia/services/switch.py",
        "while any(each.phase in phases.STARTED for each in self._services):",
        "while False:",
        ("tests/node/test_node_switch.py",),
        simulated=False,
    ),
    Mutant(
        28,
        "provisioning: a rollback deletes a service's upload",
        "nefia/config/push/uploads.py",
        "if plan.is_rollback:",
        "if False:",
        ("tests/config/test_uploads.py",),
        simulated=False,
    ),
    _mutant(
        "a push is committed before any member has stored it",
        "nefia/provisioning/push/sender.py",
        "        stored = await self._store(trial.statement, ",
        "        await self._statements.submit(trial)\n"
        "        stored = await self._store(trial.statement, ",
        f"{PUSHES}::test_files_must_be_durable_on_a_majority_of_the_servers",
    ),
    Mutant(
        28,
        "provisioning: the failure of a service on trial moves the others",
        "nefia/provisioning/push/trials.py",
        "return judge.coverage.blames(name)",
        "return False",
        (f"{TRIALS}::test_a_bad_version_undoes_itself_and_harms_no_other_service",),
        simulated=False,
    ),
    _mutant(
        "a step of a CA rotation waits for nobody",
        "nefia/provisioning/rotation.py",
        "plan.blockers(step, others)",
        "[]",
        "tests/tls/test_ca_rotation.py"
        "::test_the_rotation_finishes_when_the_leader_is_killed_at_a_step",
    ),
    Mutant(
        28,
        "provisioning: a token certifies any number of keys",
        "nefia/provisioning/invitations.py",
        'if invitation.key not in ("", fingerprint_of(key)):',
        "if False:",
        ("tests/daemon/test_invitations.py::test_of_two_machines_with_one_token_one_gets_in",),
        simulated=False,
    ),
)
