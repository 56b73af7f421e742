"""The mechanisms that deal with a leader after a pause of its machine, each taken away."""

from functools import partial

from tests.mutants.mistakes import split_brain

CORE = "nefia/raft/core.py"
ACCEPTOR, LINK = "nefia/net/acceptor.py", "nefia/net/link.py"
TENURE = "nefia/services/tenure.py"
CONFLICTS = "nefia/services/virtual_ip/conflicts.py"
FACTORY = "nefia/services/factory.py"
OF_CORE, OF_NET = "tests/raft/test_raft_superseded.py", "tests/net/test_net_terms.py"
OF_NODE, OF_CONFLICTS = "tests/node/test_node_pause.py", "tests/services/test_conflicts.py"
OF_DAEMONS = "tests/end_to_end/test_pause.py::"

_mutant = partial(split_brain, "pause")

PAUSE_MUTANTS = (
    _mutant(
        "a later term does not end the tenure by force",
        TENURE,
        'newer term", force=True)',
        'newer term")',
        f"{OF_NODE}::test_it_fences_within_a_heartbeat",
    ),
    _mutant(
        "the guard stops gracefully although it is told to use force",
        "nefia/guard/state_machine.py",
        "if force and not",
        "if False and not",
        "tests/guard/test_state_machine.py::test_a_forced_end_fences_at_once",
        simulator="guard",
    ),
    _mutant(
        "a service in the daemon keeps half of the stop budget",
        TENURE,
        "        self._deadlines.stop_inner_by(now + UNWIND_SECONDS)\n",
        "",
        f"{OF_NODE}::test_a_service_in_the_daemon_gets_no_half_of_the_stop_budget",
    ),
    _mutant(
        "a removed node deposes the leader",
        CORE,
        "if is_possible and node_id in self.log.configuration.ids:",
        "if is_possible:",
        OF_CORE,
        simulator="core",
    ),
    _mutant(
        "a replaced node deposes the leader",
        LINK,
        "self.target.is_guest or differ(self.target.instance, instance_id)",
        "self.target.is_guest",
        OF_NET,
    ),
    _mutant(
        "a stale leader is answered only on the member's own lane",
        ACCEPTOR,
        "if term < self._context.events.term:",
        "if False:",
        OF_NET,
    ),
    _mutant(
        "the term of a request that stickiness ignores is lost",
        ACCEPTOR,
        "link.heard(inbound.hello.instance_id, term)",
        "pass",
        f"{OF_NODE}::test_a_request_that_stickiness_ignores_counts_if_its_term_is_later",
    ),
    _mutant(
        "the successor does not notice the old leader's return",
        "nefia/node/node.py",
        "        self.returning_members.heard(peer, term)\n",
        "",
        f"{OF_NODE}::test_the_successor_notices_the_return_but_not_for_ever",
    ),
    _mutant(
        "a leader that is deposed before its next heartbeat stays silent",
        "nefia/node/node.py",
        "self._mesh.ping()",
        "pass",
        f"{OF_NODE}::test_a_leader_that_is_deposed_as_it_wakes_makes_itself_heard",
    ),
    _mutant(
        "a return does not make the successor announce its addresses",
        FACTORY,
        "        node.returning_members.observers.append(self.addresses.reclaim)\n",
        "",
        OF_DAEMONS + "test_clients_are_taken_back_when_the_old_leader_returns",
    ),
    _mutant(
        "a tunnel's peers stay with the old leader",
        "nefia/hub/feature.py",
        "await tunnel.recall_peers()",
        "pass",
        OF_DAEMONS + "test_clients_are_taken_back_when_the_old_leader_returns",
    ),
    _mutant(
        "the other claimant has the last word",
        CONFLICTS,
        "                self._last_word()\n",
        "",
        OF_CONFLICTS,
    ),
)
