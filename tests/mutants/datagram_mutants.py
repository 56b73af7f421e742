"""Mutants of the datagrams between members: their authentication, and the redial after a cut."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

KEYS, ACCEPTOR = "nefia/net/datagram_keys.py", "nefia/net/acceptor.py"
BYPASS, LANE = "nefia/net/bypass.py", "nefia/net/lane.py"


def _trusting(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/net/test_net_datagrams.py::test_{test}",)
    return Mutant(22, f"datagrams: {name}", file, old, new, tests, simulated=False)


def _redialling(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/net/test_net_redial.py::test_{test}",)
    return Mutant(27, f"datagrams: {name}", file, old, new, tests, simulated=False)


DATAGRAM_MUTANTS = (
    _trusting(
        "the tag is not checked",
        KEYS,
        " or not hmac.compare_digest(tag, _tag(self._secret, signed))",
        "",
        "no_changed_datagram_is_accepted",
    ),
    _trusting(
        "all keys are equal",
        KEYS,
        "secrets.token_bytes(KEY_BYTES)",
        "bytes(KEY_BYTES)",
        "a_reflected_or_diverted_datagram_is_refused",
    ),
    _trusting(
        "a number counts twice", KEYS, " or self._seen >> age & 1", "", "a_replay_is_refused"
    ),
    _trusting(
        "a number counts again once it is forgotten",
        KEYS,
        "age >= WINDOW or ",
        "",
        "each_number_counts_once_in_any_order",
    ),
    _trusting(
        "a replaced key lasts for ever",
        KEYS,
        "now >= self.expires_at or ",
        "",
        "a_replaced_key_lasts_only_for_the_handover",
    ),
    _trusting(
        "the next process inherits the key",
        ACCEPTOR,
        "old.hello.incarnation != inbound.hello.incarnation",
        "False",
        "nor_is_one_whose_next_process_has_connected",
    ),
    _trusting(
        "a lost process is heard",
        ACCEPTOR,
        " or not link.liveness.is_current(inbound)",
        "",
        "nor_is_one_whose_next_process_has_connected",
    ),
    _trusting(
        "a revoked node keeps its key for a moment",
        ACCEPTOR,
        "if inbound.scope.cancel_called or not link",
        "if not link",
        "a_revoked_node_loses_its_key_at_once",
    ),
    _trusting(
        "a guest is heard",
        ACCEPTOR,
        "if inbound is None or link is None or link.target.is_guest:",
        "if inbound is None or link is None:",
        "a_non_member_exchanges_no_datagram",
    ),
    _trusting(
        "a guest is sent datagrams",
        BYPASS,
        " and self._is_member()",
        "",
        "a_non_member_exchanges_no_datagram",
    ),
    _trusting(
        "any message may come by datagram",
        ACCEPTOR,
        "if type(message) not in DATAGRAM_MESSAGES:",
        "if False:",
        "signed_garbage_costs_the_lane_and_the_key",
    ),
    _trusting(
        "another data directory sustains the lease",
        ACCEPTOR,
        "AppendReply, HeartbeatReply, InstallSnapshotReply)",
        "AppendReply, InstallSnapshotReply)",
        "the_answer_of_another_data_directory_does_not_count",
    ),
    _trusting(
        "an older version is sent a key",
        LANE,
        "min(me.features, welcome.features)",
        "me.features",
        "an_older_version_is_sent_nothing_new",
    ),
    _redialling(
        "no lane is redialled",
        BYPASS,
        "                lane.redial()\n",
        "                pass\n",
        "all_lanes_work_when_a_cut_ends",
    ),
    _redialling(
        "a cut in one direction is not told",
        BYPASS,
        "if datagram.body[0] != self._cuts_of_peer:",
        "if False:",
        "all_lanes_work_when_a_cut_ends",
    ),
    _redialling(
        "one lost datagram is a cut",
        BYPASS,
        "datagram.skipped >= CUT_DATAGRAMS",
        "datagram.skipped",
        "random_loss_causes_no_redial",
    ),
    _redialling(
        "a redial waits for a lost SYN",
        LANE,
        "        self._dialling.cancel()",
        "        pass",
        "that_needs_no_leader_and_outlasts_the_lanes",
    ),
    _redialling(
        "a redial drops the key",
        ACCEPTOR,
        "            self._inherit_key(inbound)\n",
        "",
        "no_datagram_is_lost_to_a_redial",
    ),
    _redialling(
        "the old connection's end is not expected",
        LANE,
        "if self._replacement_failed is not None:",
        "if False:",
        "the_old_connection_may_end_before_the_new_one_is_up",
    ),
)
