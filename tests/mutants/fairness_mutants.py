"""Mistakes that let one client's load, wait or disconnect harm another."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

FAIRNESS = "tests/admin/test_admin_fairness.py"
WAITERS = "tests/node/test_node_waiters.py"
QUEUE = "tests/node/test_node_queue.py"
REQUEUE = "tests/admin/test_admin_requeue.py"
RELEASES = "tests/node/test_node_releases.py"
DEDUPLICATION = ("tests/state/test_deduplication.py",)
CONTEXT = "nefia/admin/actions/context.py"
ACTIONS = "nefia/admin/actions/cluster.py"
CLAIMS = "nefia/admin/actions/queue.py"
SERVER = "nefia/admin/server.py"
WAITING = "nefia/node/claim_waiters.py"
LISTENER = "nefia/services/reactor/listener.py"
LIMIT = "nefia/state/memory_limit.py"
GATE = "nefia/admin/worker_gate.py"
SHARES = "tests/state/test_event_shares.py"
FULL_STATE = "tests/services/reactor/test_reactor_full_state.py"
WORKERS = "tests/admin/test_worker_gate.py"


def _mutant(name: str, file: str, old: str, new: str, tests: tuple[str, ...]) -> Mutant:
    return Mutant(23, name, file, old, new, tests, simulated=False)


FAIRNESS_MUTANTS = (
    _mutant(
        "answers to reads are all made at once",
        CONTEXT,
        "        await turn(self.reads)\n        return await replica",
        "        return await replica",
        (f"{FAIRNESS}::test_answers_to_reads_are_made_in_turns",),
    ),
    _mutant(
        "looks at a status are all taken at once",
        ACTIONS,
        "        await turn(self._statuses)\n        return self._node.status()",
        "        return self._node.status()",
        (f"{FAIRNESS}::test_looks_have_turns_of_their_own",),
    ),
    _mutant(
        "a watcher's events leave no room for others",
        ACTIONS,
        "                await turn(self._context.reads)\n                yield",
        "                yield",
        (f"{WAITERS}::test_a_watcher_yields_to_other_tasks",),
    ),
    _mutant(
        "claims that wait all begin at once",
        SERVER,
        "        await turn(self._clients.waits)\n",
        "",
        (f"{FAIRNESS}::test_claims_that_wait_are_bounded_and_begin_in_turns",),
    ),
    _mutant(
        "large events of beacons are all taken at once",
        LISTENER,
        "        await self._budget.spend(FRAME_COST_BYTES + len(message))\n",
        "",
        (
            "tests/services/reactor/test_reactor_time.py"
            "::test_large_events_that_end_together_are_taken_in_turns",
        ),
    ),
    _mutant(
        "a change looks at everybody who waits",
        WAITING,
        "        elif len(offers) > len(self._lists):\n",
        "        elif True:\n",
        (f"{WAITERS}::test_a_change_checks_only_the_claims_that_it_may_concern",),
    ),
    _mutant(
        "all who are woken come at once",
        WAITING,
        "min(MAX_WAKEUPS_PER_TICK, len(self._woken))",
        "len(self._woken)",
        (f"{WAITERS}::test_claims_that_are_woken_together_take_turns",),
    ),
    _mutant(
        "nobody is woken in place of who does not come",
        WAITING,
        "                self._schedule(key, self._clock.now() + NEXT_CLAIM_SECONDS)\n",
        "                pass\n",
        (f"{QUEUE}::test_the_next_claim_is_woken_if_the_first_has_left",),
    ),
    _mutant(
        "who waits learns nothing of the end of leadership",
        WAITING,
        "        if self._replica.raft.leader is None:\n            for key",
        "        if False:\n            for key",
        (f"{QUEUE}::test_a_claim_ends_with_its_leader",),
    ),
    _mutant(
        "a wait on a follower holds a place that changes need",
        "nefia/node/replication/forwarding.py",
        "WAITING_CLAIM if waits else ACTION",
        "ACTION",
        (f"{WAITERS}::test_workers_that_wait_on_a_follower_hold_no_slot_that_others_need",),
    ),
    _mutant(
        "nobody notices that a worker on a follower has gone",
        "nefia/net/callee.py",
        "asked.call and asked.call.waits:",
        "asked.call and False:",
        (f"{WAITERS}::test_a_claim_that_ends_on_a_follower_gets_no_task",),
    ),
    _mutant(
        "an answer that lies unread counts as read",
        SERVER,
        "self._disconnect_fairly(unread=True)",
        "self._disconnect_fairly()",
        (f"{REQUEUE}::test_an_unread_answer_is_detected",),
    ),
    _mutant(
        "a task is taken back from who has asked for it again",
        "nefia/state/deduplication.py",
        "claim is None or claim.delivery is SEVERAL:",
        "claim is None:",
        DEDUPLICATION,
    ),
    _mutant(
        "release: it undoes any delivery of the claim",
        "nefia/state/deduplication.py",
        "if isinstance(release, ReleaseDelivery) and claim.delivery != release.delivery:",
        "if False:",
        ("tests/simulation/test_daemon.py::test_workers_keep_the_tasks_that_they_have_read",),
    ),
    _mutant(
        "release: a retry of a named delivery goes unnoticed",
        "nefia/state/deduplication.py",
        " or retry.delivery != first.delivery",
        "",
        DEDUPLICATION,
    ),
    _mutant(
        "release: a leader acts for the client of a follower",
        CLAIMS,
        "            if claim.delivery:",
        "            if claim := replace(claim, **self.delivery_of(claim)):",
        (f"{RELEASES}::test_a_leader_does_not_release_for_a_follower_that_goes_on",),
    ),
    _mutant(
        "release: an older daemon's is obeyed",
        CLAIMS,
        "        self._refuse_release_by_old_daemon()\n",
        "",
        (f"{RELEASES}::test_an_older_member_may_release_only_for_a_user",),
    ),
    _mutant(
        "release: an answer counts as unsent until its writer runs again",
        SERVER,
        "(unread or self._lines_out)",
        "(unread or self.unsent_bytes)",
        (f"{REQUEUE}::test_an_answer_that_the_writer_holds_is_requeued_only_if_it_was_not_sent",),
    ),
    _mutant(
        "a batch of answers is sent into the middle of another",
        SERVER,
        "(count > 1 and not self._sending_bytes)",
        "count > 1",
        (
            "tests/admin/test_admin_server.py"
            "::test_a_batch_of_answers_does_not_overtake_one_that_is_being_sent",
        ),
    ),
    _mutant(
        "events: one host may take the share of all",
        LIMIT,
        "return self.bytes_of_sender(sender) < self._beacons_share_bytes",
        "return 0 < self._beacons_share_bytes",
        (f"{SHARES}::test_a_noisy_sender_gets_a_quarter_and_stops_nobody_else",),
    ),
    _mutant(
        "events: the index of new hosts is no part of a share",
        "nefia/state/queue/senders.py",
        "size_bytes += HOST_BYTES",
        "pass",
        (f"{SHARES}::test_all_senders_together_get_half",),
    ),
    _mutant(
        "events: the cluster's own have no reserve",
        LIMIT,
        " + limit.limit_bytes // OWN_EVENTS_RESERVE_DIVISOR",
        "",
        (f"{SHARES}::test_the_clusters_events_have_room_when_all_other_reserves_are_used_up",),
    ),
    _mutant(
        "events: a payload is dropped while an answer holds it",
        "nefia/state/queue/tasks.py",
        "if self.is_payload_remembered(task.number):",
        "if False:",
        (f"{SHARES}::test_a_node_that_loads_a_snapshot_counts_and_decides_alike",),
    ),
    _mutant(
        "events: an action is repeated because its result does not fit",
        "nefia/services/reactor/outbox.py",
        "if is_full and isinstance(command, AckTask):",
        "if False:",
        (f"{FULL_STATE}::test_an_action_whose_result_does_not_fit_is_not_repeated",),
    ),
    _mutant(
        "workers' socket: any action passes",
        GATE,
        "if request.action not in SERVED:",
        "if False:",
        (f"{WORKERS}::test_every_other_action_is_refused",),
    ),
    _mutant(
        "workers' socket: a grant to push lets a client finish tasks",
        GATE,
        "extend_ack_or_fail.id, self.claim)",
        "extend_ack_or_fail.id, {*self.claim, *self.push})",
        (f"{WORKERS}::test_a_task_is_served_by_its_queue",),
    ),
)
