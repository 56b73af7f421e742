"""The conditions for keeping services after a lapse (docs/design/fencing.md), each taken away.

`tests/guard/guard_mutants.py` has those of the guard's state machine.
"""

from functools import partial

from tests.mutants.mistakes import split_brain

TENURE = "nefia/services/tenure.py"
OF_NODE, OF_GUARD = "tests/node/test_node_lapse.py::", "tests/guard/test_kept.py::"

_mutant = partial(split_brain, "kept")

KEPT_MUTANTS = (
    _mutant(
        "a table that is gone counts as a lease",
        "nefia/guard/kinds/virtual_ip/service.py",
        "and self._lease.is_held()",
        "and self._lease.is_wanted",
        OF_GUARD + "test_nothing_is_kept_once_its_table_is_gone",
    ),
    _mutant(
        "the extension is as long as the stop budget",
        "nefia/guard/stop_budget.py",
        "round(stop_budget - KEPT_BUDGET, 6)",
        "stop_budget",
        OF_NODE + "test_a_kept_tunnel_is_gone_before_the_successor_starts",
        simulator="guard",
    ),
    _mutant(
        "no timer covers the kept services",
        "nefia/guard/state_machine.py",
        "(each.kill_at for each in self._stages)",
        "(each.kill_at for each in self._stages[:1])",
        "tests/guard/test_state_machine.py::test_nothing_is_violated",
        simulator="guard",
    ),
    _mutant(
        "released does not wait for the kept services",
        TENURE,
        "            await self._turn.await_guard()\n            self.supervisor.fence()\n",
        "            self.supervisor.fence()\n",
        OF_NODE + "test_released_waits_until_a_kept_tunnel_is_gone",
    ),
    _mutant(
        "a resumed term needs no new acquired",
        TENURE,
        "        await self._commit(acquired)\n",
        "        if not self._state.lapsed_term:\n            await self._commit(acquired)\n",
        OF_NODE + "test_with_stalled_disks_the_tunnel_goes_on_and_nothing_restarts",
    ),
    _mutant(
        "the lease of another term renews the kept services",
        TENURE,
        "is_resumed = self._state.lapsed_term == self._replica.raft.term",
        "is_resumed = self._state.lapsed_term",
        OF_NODE + "test_the_lease_of_another_term_does_not_keep_a_tunnel",
    ),
    _mutant(
        "the kept services outlast a resignation",
        TENURE,
        "            self._end_lapse(TERM_IS_OVER)\n",
        "            pass\n",
        OF_NODE + "test_any_other_end_stops_a_kept_tunnel_at_once",
    ),
    _mutant(
        "a later term does not fence the kept services",
        TENURE,
        " and not self._keeps_any:",
        ":",
        OF_NODE + "test_a_later_term_fences_a_kept_tunnel",
    ),
    _mutant(
        "a term is resumed after a planned stop",
        TENURE,
        "        self._replica.raft.forbid_resumption()\n",
        "",
        OF_NODE + "test_a_term_is_not_resumed_after_a_planned_stop",
    ),
)
