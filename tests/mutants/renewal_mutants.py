"""Each removes one condition under which nefia overlooks a certificate's dates."""

from tests.mutants.mistakes import Mutant

LATE, CONNECTION = "nefia/provisioning/late_renewal.py", "nefia/tls/connection.py"


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/simulation/test_late_renewal.py::test_{test}",)
    return Mutant(16, f"late renewal: {name}", file, old, new, tests, simulated=False)


RENEWAL_MUTANTS = (
    _mutant(
        "a removed node is answered",
        LATE,
        "if not (is_admitted or _member_with(configuration, peer.shown)):",
        "if False:",
        "a_removed_node_stays_out[False]",
    ),
    _mutant(
        "revocations do not count",
        LATE,
        "    if _revoked(configuration, shown):\n        return None\n",
        "",
        "a_revoked_certificate_stays_out_although_its_key_is_a_members",
    ),
    _mutant(
        "any key that a member has had will do",
        LATE,
        "if _newest_key(member) == shown.key)",
        "if shown.key in member.keys)",
        "a_replaced_key_stays_out",
    ),
    _mutant(
        "the leader does not record a key that changes under its connections",
        "nefia/net/acceptor.py",
        "            link.shows(inbound.channel.certificate)\n",
        "",
        "a_key_that_was_replaced_while_its_node_ran_is_the_one_that_returns",
    ),
    _mutant(
        "the member may be anywhere",
        LATE,
        "if node_id != self._node_id and not is_there:",
        "if False:",
        "a_member_must_answer_at_its_recorded_address",
    ),
    _mutant(
        "any key may answer at the address",
        LATE,
        " and there.peer.key_fingerprint == key",
        "",
        "the_same_key_must_answer_there",
    ),
    _mutant(
        "the mesh reads the connection",
        "nefia/tls/stream.py",
        "if tls.verdict.is_renewal:",
        "if False:",
        "the_renewal_connection_can_do_nothing_else",
    ),
    _mutant(
        "dates count on no connection",
        CONNECTION,
        "if verdict.is_renewal or (",
        "if True or (",
        "an_ordinary_connection_refuses_an_expired_member",
    ),
    _mutant(
        "any key may be early",
        CONNECTION,
        "if verdict.early and not verdict.judge.is_newest_key(peer.shown):",
        "if False:",
        "only_a_members_newest_key_may_be_early",
    ),
    _mutant(
        "one other clock overrules this one",
        LATE,
        "voters & times.keys()], majority(voters))",
        "voters & times.keys()], 1)",
        "a_minority_of_wrong_clocks_revives_no_certificate",
    ),
    _mutant(
        "an unconfirmed certificate lasts a year",
        "nefia/tls/certificates.py",
        "        lifetime = min(lifetime, PROVISIONAL_LIFETIME)\n",
        "",
        "without_a_leader_a_certificate_lasts_an_hour_and_fetches_no_files",
    ),
    _mutant(
        "an unconfirmed certificate fetches files",
        "nefia/base/streams.py",
        "self.is_witness or self.is_provisional",
        "self.is_witness",
        "without_a_leader_a_certificate_lasts_an_hour_and_fetches_no_files",
    ),
    _mutant(
        "members accept a provisional certificate for a replaced key",
        CONNECTION,
        "if peer.is_provisional and verdict.judge.is_withdrawn(peer.shown):",
        "if False:",
        "members_refuse_a_provisional_certificate_for_a_key_they_know_as_replaced",
    ),
    _mutant(
        "members accept a provisional certificate of a removed node",
        LATE,
        "if any(was_removed(node.replica.raft, history, name) for name in shown.node_ids):",
        "if False:",
        "members_refuse_a_provisional_certificate_of_a_node_they_know_as_removed",
    ),
    _mutant(
        "the leader may know another key",
        LATE,
        "if member.key != key:",
        "if False:",
        "the_leader_overrules_the_holder[other-by another key]",
    ),
    _mutant(
        "a provisional leader confirms itself",
        LATE,
        "return await self._majority_knows(node_id, key)",
        "return True",
        "a_provisional_leader_confirms_nobody_without_a_majority",
    ),
    _mutant(
        "a provisional member takes the ordinary renewal",
        "nefia/provisioning/certificates.py",
        "if certificate.is_provisional or shown is None or shown.is_provisional:",
        "if certificate.is_provisional:",
        "a_provisional_leader_confirms_nobody_without_a_majority",
    ),
)
