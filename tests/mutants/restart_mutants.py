"""Mistakes in what a node remembers across a crash: its promoted hooks, and its commit index."""

from tests.mutants.mistakes import Mutant

LOSSES = "nefia/node/monitors/losses.py"
PROMOTIONS = "nefia/services/guarded/promotions.py"

LOSS_TESTS = "tests/node/test_node_losses.py"
HOLDER = (f"{LOSS_TESTS}::test_the_last_holder_of_committed_entries_reports_their_loss",)
PROMOTION_TESTS = "tests/services/test_promotions.py"

RESTART_MUTANTS = (
    Mutant(
        19,
        "on_promote begins before its record is durable",
        PROMOTIONS,
        "while self._stored != self._hooks and not self._trouble:",
        "while False:",
        (f"{PROMOTION_TESTS}::test_the_record_is_durable_before_on_promote_begins",),
        simulated=False,
    ),
    Mutant(
        19,
        "a restarted daemon forgets the promoted hooks",
        PROMOTIONS,
        "if not self._guard and promotion_file.exists(self._state_dir):",
        "if False:",
        (f"{PROMOTION_TESTS}::test_the_recorded_on_demote_runs_once_whatever_is_configured",),
        simulated=False,
    ),
    Mutant(
        25,
        "a restarted node forgets what was committed",
        LOSSES,
        "            self._store.mark_committed(self._mark)\n",
        "",
        HOLDER,
        simulated=False,
    ),
    Mutant(
        25,
        "a snapshot hides the loss of committed entries",
        LOSSES,
        "if is_later and event.index - 1 <= mark.index:",
        "if False:",
        HOLDER,
        simulated=False,
    ),
    Mutant(
        20,
        "a follower's log goes back unnoticed",
        "nefia/raft/leader.py",
        "if progress.match_index < acknowledged and is_sound:",
        "if False:",
        (f"{LOSS_TESTS}::test_the_leader_reports_a_follower_that_went_back",),
        simulated=False,
    ),
)
