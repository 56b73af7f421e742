"""Mistakes that let a lying member use up the terms, or lock out a member that was away."""

from tests.mutants.mistakes import Mutant

VALIDATION = ("tests/raft/test_raft_validation.py",)


def _mutant(name: str, file: str, old: str, new: str, tests: tuple[str, ...]) -> Mutant:
    return Mutant(22, name, file, old, new, tests, simulated=False)


HOSTILE_MUTANTS = (
    _mutant(
        "a term of any epoch is believed",
        "nefia/raft/validation.py",
        "    return epoch_of(later) - epoch_of(term) > MAX_EPOCHS_AHEAD\n",
        "    return False\n",
        VALIDATION,
    ),
    _mutant(
        "who was away for many epochs never comes back",
        "nefia/raft/validation.py",
        "    return raft.log.last_index == 0 or raft.repair.is_long_leaderless\n",
        "    return raft.log.last_index == 0\n",
        ("tests/raft/test_raft_epoch.py",),
    ),
)
