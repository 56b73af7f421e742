"""Mistakes in validating commands, and in handling a committed one that cannot be applied."""

from tests.mutants.mistakes import Mutant

REBUILD = "tests/node/test_node_state_rebuild.py"
DIGESTS = "tests/node/test_node_digests.py"
RESTORING = ("tests/state/test_restore.py",)
NUMBER = 21

STATE_MUTANTS = (
    Mutant(
        NUMBER,
        "a replica refuses the characters that its Python does not know",
        "nefia/state/validation.py",
        "if not is_printable(text):",
        "if not text.isprintable():",
        (
            "tests/state/test_any_python.py::test_a_replica_accepts_characters_that_its_python_lacks",
        ),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a restore's records are not checked before they are proposed",
        "nefia/state/commands/cluster.py",
        "            session.check()\n        for task in tasks:\n            task.check()\n",
        "            pass\n",
        RESTORING,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "tokens of a restored state are not compared with each other",
        "nefia/state/consistency.py",
        "            if task.token in self._tokens:\n",
        "            if False:\n",
        RESTORING,
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a node goes on with half a command",
        "nefia/state/machine.py",
        "raise CommandFailed(index, position, changes[position].command.action) from error",
        "failing = position",
        (f"{REBUILD}::test_all_nodes_keep_their_state_and_continue",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a command that failed is tried again when the state is rebuilt",
        "nefia/node/replication/applier.py",
        "failing = self._failing.get(entry.index)",
        "failing = None",
        (f"{REBUILD}::test_all_nodes_keep_their_state_and_continue",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "a state that differs keeps its own snapshots",
        "nefia/node/monitors/state_digest.py",
        "            await self._snapshots.discard(info)\n",
        "            pass\n",
        (f"{DIGESTS}::test_a_follower_fetches_its_state_again",),
        simulated=False,
    ),
    Mutant(
        NUMBER,
        "an entry that no voter knows is stored",
        "nefia/raft/validation.py",
        "            return why_unsupported(message.entries, raft)\n",
        '            return ""\n',
        ("tests/raft/test_raft_validation.py",),
        simulated=False,
    ),
)
