"""Mistakes of a leader that cannot commit: it stays in the way, or moves the services in vain."""

from __future__ import annotations

from attrs import evolve

from tests.mutants.mistakes import Mutant
from tests.mutants.placement_mutants import NUMBER

LASTING = "tests/node/test_node_lasting_faults.py"
STAYS = "the_leader_stays_unless_the_others_would_serve"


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
    _mutant(
        "a transfer that goes on is called aborted",
        "leadership_transfer",
        "if not await self.replica.until(decided, seconds):",
        "if not await self.replica.until(decided, seconds) and False:",
        "a_transfer_that_outlasts_its_request_is_not_called_aborted",
        "leadership",
    ),
    _mutant(
        "a stuck leader says so only once",
        "reach",
        "if self.own.is_stuck and turn % REPEATS_PER_HEARTBEAT == 0:",
        "if False:",
        "a_brief_cut_leaves_time_for_another_until_writes_return",
        "lasting_faults",
    ),
    _mutant(
        "a leader that resigns allows for its own disk",
        "leader_placement",
        "sync_seconds_of(move.to.node_id)",
        "sync_seconds_of(self._raft.node_id)",
        "a_slow_leader_does_not_wait_long_for_a_quick_successor",
        "lasting_faults",
    ),
    _mutant(
        "a switchover allows a quick target as long as a slow one",
        "leadership_transfer",
        "allowance(recorded - asked)",
        "seconds",
        "a_second_switchover_does_not_wait_long_for_a_quick_target",
        "lasting_faults",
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
    Mutant(
        NUMBER,
        "stuck: the leader resigns without evidence",
        "nefia/node/placement/rule.py",
        " if voter.offers >= enough]",
        "]",
        ("tests/node/test_rule.py::test_a_failing_leader_resigns_only_if_the_services_can_follow",),
        simulated=False,
    ),
    _mutant(
        "the leader resigns for nodes that cannot serve",
        "rule",
        "voter.offers >= enough",
        "voter.offers",
        "the_leader_stays_unless_the_others_would_serve",
    ),
    _mutant(
        "the leader resigns for a voter that is as stuck",
        "leader_placement",
        "resign(move.cause, move.to.node_id, seconds)",
        "resign(move.cause)",
        "the_successor_is_one_that_could_commit",
    ),
    _mutant(
        "the leader resigns although its links work again",
        "failures",
        "survey.why_no_commit(self._raft.node_id)",
        "causes.EntriesNotStored(self._raft.node_id)",
        "a_leader_that_is_only_slow_stays",
    ),
    _mutant(
        "an offer counts at once",
        "failures",
        "self._offerers_for(self._patience)",
        "self._offerers_for(0)",
        "followers_that_stall_just_after_the_leader_are_found_out",
        "results",
    ),
    _mutant(
        "a leader with poor links never gives up",
        "failures",
        "leader.lapse is None or not unaffected",
        "True",
        "the_third_interruption_moves_the_lead_and_is_a_warning",
        "results",
    ),
    _mutant(
        "a cut that all share counts against the leader",
        "lease_trial",
        "if has_held:",
        "if True:",
        "cuts_that_all_nodes_share_move_nothing",
        "results",
    ),
    _mutant(
        "a flapping voter counts as steady",
        "evidence",
        "[progress.heard_since]",
        "True",
        "a_priority_does_not_bring_the_lead_back_to_a_bad_link",
        "results",
    ),
    _mutant(
        "a voter counts although its answers are lost",
        "reach",
        "not asker or self.hears(asker)",
        "True",
        "writes_return_soon_if_only_the_leaders_datagrams_pass",
        "lasting_faults",
    ),
    _mutant("an idle disk is trusted", "reach", "await self._store.test_write()", "pass", STAYS),
    _mutant(
        "longer logs elect too", "reach", " if self._states[voter].log_end <= log_end]", "]", STAYS
    ),
    _mutant(
        "a partition is taken for a black hole",
        "reach",
        "if not self.hears(peer):",
        "if False:",
        "a_partition_that_swallows_a_probe_is_no_black_hole",
    ),
    _mutant(
        "a switchover needs no commit",
        "leadership_transfer",
        "        if raft.commit_index < enough:",
        "        if False:",
        "a_switchover_needs_more_than_the_targets_disk",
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
        "an unknown cause moves the lead again and again",
        "results",
        "self.idle_terms += 1",
        "pass",
        "an_unknown_cause_that_all_share_moves_the_lead_ever_less",
        "outages",
    ),
    _mutant(
        "the wait for a predecessor is an outage",
        "results",
        "if self._waits_for_predecessor(leader):",
        "if False:",
        "the_wait_for_a_predecessor_moves_nothing",
        "outages",
    ),
    _mutant(
        "a start that takes long is an outage",
        "results",
        "and services.has_tenure",
        "and False",
        "a_slow_start_moves_nothing",
        "outages",
    ),
    _mutant(
        "late answers pass the lease trial",
        "lease_trial",
        " and self._is_near(peer, began_at)",
        "",
        "a_delay_that_all_links_share_moves_nothing",
        "far",
    ),
    _mutant(
        "a far voter is not sought by a detour",
        "evidence",
        "black_holes, too_far)",
        "black_holes)",
        "a_voter_that_is_far_only_from_the_leader_is_reached_by_a_detour",
        "far",
    ),
    _mutant(
        "a detour leads to a far voter",
        "detours",
        "self._options.round_trip_limit",
        "HOP_SECONDS",
        "an_unfit_leader_stays_if_the_only_fit_voter_is_far",
        "far",
    ),
    _mutant(
        "a slow link is taken for a black hole",
        "reach",
        "await sleep(self._clock, self._allowance_for(peer, began_at))",
        "pass",
        "a_slow_link_is_no_black_hole",
        "far",
    ),
)
