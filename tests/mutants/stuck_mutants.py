"""Mistakes that let a leader stay in the way although it cannot commit or serve."""

from attrs import evolve

from tests.mutants.mistakes import Mutant
from tests.mutants.placement_mutants import NUMBER

LASTING = "tests/node/test_node_lasting_faults.py"


def _mutant(name: str, module: str, old: str, new: str, test: str, file: str = "stuck") -> Mutant:
    path, tests = (
        f"nefia/node/placement/{module}.py",
        f"tests/node/test_node_{file}.py::test_{test}",
    )
    return Mutant(NUMBER, f"stuck: {name}", path, old, new, (tests,), simulated=False)


STUCK_MUTANTS = (
    Mutant(
        NUMBER,
        "stuck: a leader that has resigned refuses its own successor",
        "nefia/raft/election.py",
        " or message.sender == self.successor)",
        ")",
        (f"{LASTING}::test_a_successor_that_missed_its_call_is_still_helped",),
        simulated=False,
    ),
    evolve(
        _mutant(
            "a leader with a hanging disk goes on",
            "results",
            "self._disk_stalled_at = self._clock.now()",
            "pass",
            "a_stalled_leader_resigns_after_two_timeouts",
            "results",
        ),
        mistake=14,
    ),
    _mutant(
        "a leader with poor links never gives up",
        "failures",
        "if not unaffected:",
        "if True:",
        "the_third_interruption_moves_the_lead_and_is_a_warning",
        "results",
    ),
    _mutant(
        "a leader that starts nothing stays",
        "results",
        "self._lapses_in_outage.append(leader.term_start)",
        "pass",
        "the_services_run_again_after_the_leaders_restart[420]",
        "far",
    ),
    _mutant(
        "a leader that begins no tenure stays",
        "failures",
        "or self._idle_for_too_long()",
        "",
        "a_leader_that_begins_no_tenure_gives_way_and_is_suspect",
        "outages",
    ),
    _mutant(
        "a leader that has never served is not blamed",
        "records",
        "if is_for_results and",
        "if False and",
        "a_leader_that_begins_no_tenure_gives_way_and_is_suspect",
        "outages",
    ),
    _mutant(
        "a far voter is not sought by a detour",
        "evidence",
        "black_holes, too_far)",
        "black_holes)",
        "a_voter_that_is_far_only_from_the_leader_is_reached_by_a_detour",
        "far",
    ),
)
