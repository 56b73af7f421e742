"""Mistakes in the repair of a corrupt log."""

from tests.mutants.mistakes import Mutant

CORE = "nefia/raft/core.py"
REPAIR = "nefia/raft/repair.py"
PROGRESS = "nefia/raft/progress.py"

REPAIR_TESTS = ("tests/raft/test_raft_repair.py",)

CORRUPTION_MUTANTS = (
    Mutant(
        20,
        "level with a leader is healed",
        REPAIR,
        "index = self._leader.append([None]) if reply.has_amnesia else 0",
        "index = raft.commit_index if reply.has_amnesia else 0",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "a restart forgets that the node heals",
        CORE,
        "        self.hard_state = hard_state or HardState()\n",
        "        self.hard_state = evolve(hard_state or HardState(), repair=None)\n",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "the leader counts who heals",
        REPAIR,
        "                values.pop(node_id, None)\n",
        "                pass\n",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "who has forgotten its votes votes",
        CORE,
        "            case PreVote() | RequestVote() if self.repair.has_amnesia:\n",
        "            case PreVote() | RequestVote() if False:\n",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "an answer of before the damage ends the healing",
        REPAIR,
        "        if known and reply.round <= known.round:\n",
        "        if False:\n",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "a vote does not mind the gap",
        REPAIR,
        "        had = repair is None or EntryId(last_term, last_index) >= repair.end\n",
        "        had = True\n",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "who has a gap stands for election",
        REPAIR,
        "        return self._raft.hard_state.repair is None and not self.lacks_snapshot\n",
        "        return not self.has_amnesia and not self.lacks_snapshot\n",
        REPAIR_TESTS,
    ),
    Mutant(
        20,
        "the leader believes that what was stored is there for ever",
        PROGRESS,
        "            if round_ <= self._matched_round:\n                return\n",
        "            return\n",
        REPAIR_TESTS,
    ),
)
