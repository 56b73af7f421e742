"""The table of mutants: each mistake, where it is planted, and the tests that must notice it.

A mutant belongs here only if it removes a safety mechanism. Without that mechanism there would be
two owners, a lost acknowledged change, a majority without services, access that nobody granted, a
leaked secret or a stranger who passes for a member. `sample` measures how good the tests are.
"""

from tests.mutants.access_mutants import ACCESS_MUTANTS
from tests.mutants.corruption_mutants import CORRUPTION_MUTANTS
from tests.mutants.data_mutants import DATA_MUTANTS
from tests.mutants.datagram_mutants import DATAGRAM_MUTANTS
from tests.mutants.dns_mutants import DNS_MUTANTS
from tests.mutants.fencing_mutants import FENCING_MUTANTS
from tests.mutants.hostile_mutants import HOSTILE_MUTANTS
from tests.mutants.kept_mutants import KEPT_MUTANTS
from tests.mutants.kv_mutants import KV_MUTANTS
from tests.mutants.lapse_mutants import LAPSE_MUTANTS
from tests.mutants.mistakes import Mutant
from tests.mutants.pause_mutants import PAUSE_MUTANTS
from tests.mutants.people_mutants import PEOPLE_MUTANTS
from tests.mutants.placement_mutants import PLACEMENT_MUTANTS
from tests.mutants.portal_mutants import PORTAL_MUTANTS
from tests.mutants.proof_mutants import PROOF_MUTANTS
from tests.mutants.provisioning_mutants import PROVISIONING_MUTANTS
from tests.mutants.queue_mutants import QUEUE_MUTANTS
from tests.mutants.recheck_mutants import RECHECK_MUTANTS
from tests.mutants.renewal_mutants import RENEWAL_MUTANTS
from tests.mutants.repair_mutants import REPAIR_MUTANTS
from tests.mutants.restart_mutants import RESTART_MUTANTS
from tests.mutants.roll_call_mutants import ROLL_CALL_MUTANTS
from tests.mutants.state_mutants import STATE_MUTANTS
from tests.mutants.storage_mutants import STORAGE_MUTANTS
from tests.mutants.stuck_mutants import STUCK_MUTANTS
from tests.mutants.worker_mutants import WORKER_MUTANTS

CORE = "nefia/raft/core.py"
DURABILITY = "nefia/raft/durability.py"
ELECTION = "nefia/raft/election.py"
FOLLOWER = "nefia/raft/follower.py"
LEADER = "nefia/raft/leader.py"
LOG = "nefia/raft/log.py"
ACCEPTOR = "nefia/net/acceptor.py"
REPLICA = "nefia/node/replication/replica.py"
TENURE = "nefia/raft/timing.py"
LEADERSHIP = "nefia/services/tenure.py"

ELECTIONS = ("tests/raft/test_raft_elections.py", "tests/raft/test_raft_transcripts.py")
REPLICATION = ("tests/raft/test_raft_replication.py", "tests/raft/test_raft_transcripts.py")
MEMBERSHIP = ("tests/raft/test_raft_membership.py", "tests/raft/test_raft_transcripts.py")
IDENTITY = ("tests/raft/test_raft_identity.py",)
LEASE = ("tests/raft/test_raft_lease.py", "tests/raft/test_raft_transcripts.py")
ACCEPTING = "tests/net/test_net_acceptor.py"
LEADING = "tests/node/test_node_leadership.py"
TENURES = ("tests/raft/test_raft_tenure.py",)
SERVICES = "tests/node/test_node_services.py"
FAILOVER = "tests/node/test_node_failover.py"

MUTANTS = (
    Mutant(
        1,
        "a vote leaves before it is durable",
        DURABILITY,
        "        if needed <= self._durable_version:\n            return [message]\n",
        "        if needed <= self._durable_version or type(message).__name__ == 'VoteReply':\n"
        "            return [message]\n",
        ELECTIONS,
    ),
    Mutant(
        1,
        "a vote is forgotten on stepping down",
        CORE,
        "        if term > self.term:\n            self.update_hard_state(term=term, vote=None)\n",
        "        self.update_hard_state(term=term, vote=None)\n",
        ELECTIONS,
    ),
    Mutant(
        2,
        "old terms are committed by counting",
        LEADER,
        "if index <= raft.commit_index or raft.log.term_at(index) != raft.term:",
        "if index <= raft.commit_index:",
        REPLICATION,
    ),
    Mutant(
        3,
        "a stale append truncates",
        FOLLOWER,
        "            if term_here == entry.term:\n",
        "            if term_here == entry.term and entry.index <= self._raft.commit_index:\n",
        REPLICATION,
    ),
    Mutant(
        4,
        "a heartbeat commits what it has not verified",
        FOLLOWER,
        "self._raft.advance_commit(min(message.commit_index, match_index))",
        "self._raft.advance_commit(min(message.commit_index, self._raft.log.last_index))",
        REPLICATION,
    ),
    Mutant(
        5,
        "the commit index goes back",
        CORE,
        "        if index <= self.commit_index:\n            return\n",
        "",
        REPLICATION,
    ),
    Mutant(
        5,
        "the match index goes back",
        "nefia/raft/progress.py",
        "        if advanced:\n            self.match_index,",
        "        if True:\n            self.match_index,",
        ("tests/raft/test_raft_progress.py",),
    ),
    Mutant(
        6,
        "acknowledgements are counted, not voters",
        LEADER,
        "        index = agreed_value(self._voters, self.repairs.counted(matched))",
        "        index = sorted(matched.values(), reverse=True)[len(matched) // 2]",
        REPLICATION,
    ),
    Mutant(
        6,
        "a voter that answers twice counts twice",
        ELECTION,
        "        votes.setdefault(voter, granted)\n",
        "        if voter in votes and granted:\n"
        "            voter = min(self._voters - votes.keys(), default=voter)\n"
        "        votes.setdefault(voter, granted)\n",
        ELECTIONS,
    ),
    Mutant(
        6,
        "late votes count as pre-votes",
        ELECTION,
        "self._count(self._ballot, voter, granted)",
        "self._count(self._campaign, voter, granted)",
        ELECTIONS,
    ),
    Mutant(
        6,
        "pre-votes of another round count",
        ELECTION,
        "isinstance(request, PreVote) and message.round == request.round",
        "isinstance(request, PreVote)",
        ELECTIONS,
    ),
    Mutant(
        7,
        "the lease survives handing over",
        LEADER,
        "        if self.transfer_sent:\n",
        "        if False:\n",
        LEASE,
    ),
    Mutant(
        8,
        "the lease runs from the answer, not from the sending",
        LEADER,
        "self._confirmed_at = max(self._confirmed_at, begun_at)",
        "self._confirmed_at = self.raft.now",
        LEASE,
    ),
    Mutant(
        8,
        "the right to lead is not looked at before acting",
        CORE,
        "        if self._advance_clock(now) and self.leader:\n            return self.leader\n",
        "        if self.leader:\n            return self.leader\n",
        LEASE,
    ),
    Mutant(
        8,
        "a read is answered without a round that follows it",
        LEADER,
        "self._reads.append(_Read(token, index, self.rounds.latest + 1))",
        "self._reads.append(_Read(token, index, self._confirmed_round))",
        REPLICATION,
    ),
    Mutant(
        8,
        "the leadership scope goes by the role, not by the lease",
        REPLICA,
        "        lease_end = self.raft.lease_end\n",
        "        lease_end = now + 9.0 if self.raft.leader else self.raft.lease_end\n",
        (f"{LEADING}::test_it_ends_before_leadership_is_transferred",),
        simulated=False,
    ),
    Mutant(
        9,
        "a granted pre-vote is remembered as a vote",
        ELECTION,
        "            self._defer_to(message.sender)\n",
        "            raft.vote_for(message.sender)\n            self._defer_to(message.sender)\n",
        ELECTIONS,
    ),
    Mutant(
        9,
        "the newer term in an answer to a pre-vote is not taken over",
        CORE,
        "            case PreVoteReply() if message.term <= self.term:\n",
        "            case PreVoteReply():\n",
        ELECTIONS,
    ),
    Mutant(
        9,
        "a pre-vote changes a term",
        ELECTION,
        "        committed_index, committed = raft.log.configuration_at(raft.commit_index)\n",
        "        if granted:\n            raft.update_hard_state(term=message.term, vote=None)\n"
        "        committed_index, committed = raft.log.configuration_at(raft.commit_index)\n",
        ELECTIONS,
    ),
    Mutant(
        9,
        "who hears a leader lets others win",
        ELECTION,
        "        heard_lately = raft.now - raft.heard_at < raft.options.heartbeat_timeout\n",
        "        heard_lately = False\n",
        ELECTIONS,
    ),
    Mutant(
        10,
        "the core goes by members that were truncated",
        LOG,
        "            self._configurations.pop()\n        self._cache_end()\n",
        "            self._configurations.pop()\n"
        "        self.last_term = self.term_at(self.last_index) or 0\n",
        MEMBERSHIP,
    ),
    Mutant(
        10,
        "a truncated configuration stays in force",
        LOG,
        "        while self._configurations and self._configurations[-1][0] >= index:\n"
        "            self._configurations.pop()\n",
        "",
        MEMBERSHIP,
    ),
    Mutant(
        11,
        "a change before an entry of the own term is committed",
        LEADER,
        "return self.raft.commit_index >= self.term_start and not self.changing",
        "return not self.changing",
        MEMBERSHIP,
    ),
    Mutant(
        12,
        "who comes back empty is believed to have what it had",
        LEADER,
        "del self.progress[node_id]  # It may return",
        "pass  # It may return",
        IDENTITY,
    ),
    Mutant(
        12,
        "a wiped node takes itself for the member of its name",
        "nefia/raft/configuration.py",
        "        if member is None or (member.instance and instance and "
        "member.instance != instance):\n",
        "        if member is None:\n",
        IDENTITY,
    ),
    Mutant(
        12,
        "another data directory goes unnoticed",
        "nefia/net/handshake.py",
        "            differ(hello.instance_id, recorded_instance) and not hello.cluster_id,\n",
        "            False,\n",
        ("tests/net/test_net_handshake.py",),
        simulated=False,
    ),
    Mutant(
        13,
        "a snapshot is acknowledged before it is durable",
        DURABILITY,
        "        self.durable_index = self._out_last_index = 0\n",
        "        self.durable_index = self._out_last_index = snapshot.index\n",
        ("tests/raft/test_raft_durability.py",),
    ),
    Mutant(
        13,
        "the log is compacted past what is durable",
        CORE,
        "through = min(through, self.applied_index, self.durability.durable_index)",
        "through = min(through, self.applied_index)",
        ("tests/raft/test_raft_durability.py",),
    ),
    Mutant(
        13,
        "the log is compacted before its snapshot is written",
        "nefia/node/snapshot/snapshotter.py",
        "                info = await self._write()\n",
        "                self.replica.post(partial(self._compact, wanted_index))\n"
        "                info = await self._write()\n",
        ("tests/node/test_node_snapshots.py::test_a_full_disk_costs_the_snapshot_only",),
        simulated=False,
    ),
    Mutant(
        13,
        "a start ignores a snapshot that is newer than the log",
        "nefia/storage/startup.py",
        "    if place is not None and log.term_at(place.index) != place.term:\n",
        "    if False:\n",
        (
            "tests/storage/recovery/test_execute.py"
            "::test_a_snapshot_that_the_log_does_not_reach_counts",
        ),
        simulated=False,
    ),
    Mutant(
        15,
        "a node whose write failed goes on",
        REPLICA,
        "        self.raft.write_failed(now)\n        self._failure = error\n",
        "        self.raft.persisted(now, self.raft.durability._out_version)\n",
        (f"{FAILOVER}::test_a_node_with_a_failed_disk_acknowledges_nothing_more",),
        simulated=False,
    ),
    Mutant(
        16,
        "one member may speak in another's name",
        ACCEPTOR,
        "    if message.sender != peer:\n",
        "    if False:\n",
        (f"{ACCEPTING}::test_a_forbidden_frame_closes_a_peers_lane",),
        simulated=False,
    ),
    Mutant(
        17,
        "a request id that was used is performed again",
        "nefia/state/deduplication.py",
        "            return first.outcome\n",
        "            return None\n",
        (
            "tests/state/test_deduplication.py",
            "tests/node/test_node_changes.py"
            "::test_a_repeated_request_answers_as_the_first_after_a_crash",
        ),
        simulated=False,
    ),
    Mutant(
        18,
        "an entry is acknowledged before it is durable",
        DURABILITY,
        "        if rests_on_entry > self.durable_index:\n",
        "        if False:\n",
        REPLICATION,
    ),
    Mutant(
        18,
        "the leader counts itself before its disk has it",
        LEADER,
        "matched[raft.node_id] = raft.durability.durable_index",
        "matched[raft.node_id] = raft.log.last_index",
        REPLICATION,
    ),
    Mutant(
        18,
        "entries that a snapshot holds are applied once more",
        CORE,
        "        self.effects.committed.clear()\n",
        "",
        REPLICATION,
        simulated=False,
    ),
    Mutant(
        16,
        "any certificate of the authority may speak for any node",
        "nefia/net/trust.py",
        "        if shown.node_ids:\n",
        "        if False:\n",
        ("tests/tls/test_tls_mesh.py::test_no_member_speaks_in_anothers_name",),
        simulated=False,
    ),
    Mutant(
        16,
        "a key that was locked out still opens the cluster",
        "nefia/net/trust.py",
        "        return self.refuse_key(shown) or self.refuse_name(node_id, shown)\n",
        "        return self.refuse_name(node_id, shown)\n",
        ("tests/net/test_net_trust.py",),
        simulated=False,
    ),
    Mutant(
        16,
        "a certificate for something else will do",
        "nefia/tls/connection.py",
        "    if depth == 0 and (why_not := why_not_node_certificate(certificate)):\n",
        "    if depth == 0 and (why_not := ''):\n",
        ("tests/tls/test_tls_object.py::test_the_certificates_that_are_accepted",),
        simulated=False,
    ),
    Mutant(
        19,
        "a new leader waits for no earlier tenure",
        LEADER,
        "self.predecessors_end_at = raft.election.predecessors_end_at",
        "self.predecessors_end_at = raft.now",
        TENURES,
    ),
    Mutant(
        19,
        "tenures have no margin for the rates of clocks",
        TENURE,
        "CLOCK_MARGIN = 0.021\n",
        "CLOCK_MARGIN = 0.0\n",
        TENURES,
    ),
    Mutant(
        19,
        "a restarted voter knows of no tenure",
        CORE,
        "        self.contact_at = now\n",
        "        self.contact_at = now - 1000\n",
        TENURES,
    ),
    Mutant(
        19,
        "a tenure is answered before it is durable",
        CORE,
        "            self.update_hard_state(tenure_ms=tenure_ms)\n",
        "            self.hard_state = evolve(self.hard_state, tenure_ms=tenure_ms)\n",
        TENURES,
    ),
    Mutant(
        19,
        "a waiting leader announces only its own tenure",
        LEADER,
        "if wait_seconds > 0 else own_ms",
        "if False else own_ms",
        TENURES,
    ),
    Mutant(
        19,
        "a waiting leader does not store its wait",
        LEADER,
        "        self.raft.store_tenure(self._tenure_ms)\n",
        "",
        TENURES,
    ),
    Mutant(
        19,
        "a datagram carries only the leader's own tenure",
        LEADER,
        "term=raft.term,\n                round=self.rounds.latest,\n"
        "                tenure_ms=self._tenure_ms",
        "term=raft.term, round=self.rounds.latest, tenure_ms=raft.options.tenure_ms",
        TENURES,
    ),
    Mutant(
        19,
        "a snapshot carries only the leader's own tenure",
        LEADER,
        "snapshot,\n                round=self.rounds.latest,\n"
        "                tenure_ms=self._tenure_ms",
        "snapshot, round=self.rounds.latest, tenure_ms=self.raft.options.tenure_ms",
        TENURES,
    ),
    Mutant(
        19,
        "a shorter tenure replaces one that is not over",
        CORE,
        "elif clear and tenure_ms <",
        "elif tenure_ms <",
        TENURES,
    ),
    Mutant(
        19,
        "services start before those of earlier leaders are over",
        LEADERSHIP,
        "await self._turn.await_previous_tenures()",
        "pass",
        (f"{SERVICES}::test_after_a_crash_they_wait_for_lease_and_stop_budget",),
        simulator="proof",
    ),
    Mutant(
        19,
        "the leader's own view of its lease counts, not the guard's",
        LEADERSHIP,
        "        else:\n            self._deadlines.prolong(lease_end)\n",
        "        self._deadlines.prolong(lease_end)\n",
        (f"{SERVICES}::test_a_guard_that_is_not_told_ends_the_tenure",),
        simulated=False,
    ),
    Mutant(
        19,
        "a service is ended by force only if there is still time for it",
        LEADERSHIP,
        "                await self.supervisor.stop_at_once(reason)\n        finally:\n"
        "            self.supervisor.fence()\n",
        "                await self.supervisor.stop_at_once(reason)\n"
        "                self.supervisor.fence()\n        finally:\n            pass\n",
        (
            "tests/node/test_node_pause.py"
            "::test_a_service_in_the_daemon_is_fenced_although_its_stop_budget_has_passed",
        ),
        simulated=False,
    ),
    Mutant(
        19,
        "released is committed before the services have stopped",
        LEADERSHIP,
        "            await self.supervisor.stop(self._stop_reason)\n",
        "            await self._commit(ReleaseTenure(tenure.term))\n"
        "            await self.supervisor.stop(self._stop_reason)\n",
        (f"{SERVICES}::test_a_crash_during_a_planned_stop_releases_nothing",),
        simulator="proof",
    ),
    Mutant(
        19,
        "a lapse at the start of the wait for earlier tenures skips it",
        "nefia/services/turn.py",
        "await trio.sleep_forever()",
        "return",
        ("tests/node/test_node_turn.py",),
        simulated=False,
    ),
    *PROOF_MUTANTS,
    *FENCING_MUTANTS,
    *PAUSE_MUTANTS,
    *ROLL_CALL_MUTANTS,
    *DNS_MUTANTS,
    *DATAGRAM_MUTANTS,
    *KEPT_MUTANTS,
    *LAPSE_MUTANTS,
    *PLACEMENT_MUTANTS,
    *STUCK_MUTANTS,
    *CORRUPTION_MUTANTS,
    *REPAIR_MUTANTS,
    *RESTART_MUTANTS,
    *STORAGE_MUTANTS,
    *STATE_MUTANTS,
    *HOSTILE_MUTANTS,
    *QUEUE_MUTANTS,
    *KV_MUTANTS,
    *DATA_MUTANTS,
    *WORKER_MUTANTS,
    *PROVISIONING_MUTANTS,
    *RENEWAL_MUTANTS,
    *PORTAL_MUTANTS,
    *RECHECK_MUTANTS,
    *ACCESS_MUTANTS,
    *PEOPLE_MUTANTS,
)
