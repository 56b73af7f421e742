"""Mistakes in the authentication of the datagrams between members."""

from tests.mutants.mistakes import Mutant

KEYS, ACCEPTOR = "nefia/net/datagram_keys.py", "nefia/net/acceptor.py"
BYPASS = "nefia/net/bypass.py"


def _trusting(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/net/test_net_datagrams.py::test_{test}",)
    return Mutant(22, f"datagrams: {name}", file, old, new, tests, simulated=False)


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
)
