"""The conditions for repeated heartbeats, resumed terms and stalled disks, each taken away."""

from tests.mutants.mistakes import Mutant

CORE, LEADER, LAPSE = "nefia/raft/core.py", "nefia/raft/leader.py", "nefia/raft/lapse.py"
FOLLOWER = "nefia/raft/follower.py"
TESTS = ("tests/raft/test_raft_lapse.py", "tests/raft/test_raft_stalled_disks.py")


def _mutant(mistake: int, name: str, file: str, old: str, new: str) -> Mutant:
    return Mutant(mistake, f"lapse: {name}", file, old, new, TESTS, simulated=False)


def _simulated(mistake: int, name: str, file: str, old: str, new: str) -> Mutant:
    return Mutant(mistake, f"lapse: {name}", file, old, new, TESTS)


LAPSE_MUTANTS = (
    _simulated(
        19,
        "a datagram is answered without recording the contact",
        CORE,
        "                if message.round:\n",
        "                if False:\n",
    ),
    _simulated(
        27,
        "the questions of a lapsed leader restart the timers",
        CORE,
        "                if message.round:\n",
        "                if True:\n",
    ),
    _simulated(
        19,
        "an answer does not wait for the term and tenure to be stored",
        FOLLOWER,
        "            raft.send(\n                HeartbeatReply(",
        "            raft.effects.send.append(\n                HeartbeatReply(",
    ),
    _simulated(
        20,
        "a node with amnesia sustains the lease by datagram",
        FOLLOWER,
        "if raft.hard_state.repair is None:",
        "if True:",
    ),
    _simulated(
        19,
        "rounds start over in a resumed term",
        LEADER,
        "Rounds(lapse.latest_round if lapse else 0)",
        "Rounds()",
    ),
    _simulated(
        19,
        "a resumed leader forgets its predecessor's tenure",
        LEADER,
        "raft.election.predecessors_end_at",
        "-math.inf if lapse else raft.election.predecessors_end_at",
    ),
    _simulated(
        7,
        "a term is resumed after TimeoutNow",
        LEADER,
        "self.raft.is_incumbent = self.may_resume = False",
        "self.raft.is_incumbent = False",
    ),
    _simulated(
        19,
        "a term is resumed after a planned stop",
        CORE,
        "            self.leader.may_resume = False\n",
        "            pass\n",
    ),
    _simulated(
        7,
        "a term is resumed after giving up or a failed disk",
        CORE,
        "resign(reason, successor, extra_seconds)\n        self.forbid_resumption()\n",
        "resign(reason, successor, extra_seconds)\n",
    ),
    _mutant(
        21,
        "a term is resumed with a changed log",
        LAPSE,
        "has_majority and is_log_untouched and",
        "has_majority and",
    ),
    _simulated(27, "a minority resumes a term", LAPSE, ">= majority(voters)", ">= 2"),
    _mutant(27, "a term is resumed in vain for ever", LEADER, "not has_resumed_in_vain", "True"),
    _mutant(27, "a new leader awaits no slow voter", LEADER, "(awaited or not", "(not"),
)
