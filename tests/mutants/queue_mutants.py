"""Mistakes that give a task to two workers, or let a worker do more than it was granted."""

from tests.mutants.mistakes import Mutant

RELEASES = "tests/node/test_node_releases.py"
DEDUPLICATION = ("tests/state/test_deduplication.py",)
CLAIMS = "nefia/admin/actions/queue.py"
GATE = "nefia/admin/worker_gate.py"
WORKERS = "tests/admin/test_worker_gate.py"
TASKS = "nefia/state/queue/tasks.py"
EXPIRY = "nefia/state/queue/expiry.py"
CLAIMING = "nefia/state/queue/claims.py"
ATTEMPTS = "nefia/state/queue/attempts.py"
FINISHED = "nefia/state/queue/finished.py"
EVICTION = "tests/state/test_eviction.py"
PROMISES = "tests/state/test_promises.py"
HELD = "nefia/client/held_tasks.py"
COURIER = "nefia/client/courier.py"
STATE_TESTS = "tests/state/test_exchange.py"
HELD_TESTS = "tests/client/test_held_tasks.py"
SCHEDULER = "nefia/node/schedules.py"
SCHEDULES = "nefia/state/cluster/schedules.py"
SCHEDULE_TESTS = "tests/node/test_schedule_rule.py"
AHEAD_TESTS = "tests/client/test_claiming_ahead.py"


def _mutant(name: str, file: str, old: str, new: str, tests: tuple[str, ...]) -> Mutant:
    return Mutant(23, name, file, old, new, tests, simulated=False)


def _ahead(name: str, file: str, old: str, new: str, test: str, simulated: bool = False) -> Mutant:
    return Mutant(30, f"claiming ahead: {name}", file, old, new, (test,), simulated, "workers")


def _schedule(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return _mutant(f"a schedule: {name}", file, old, new, (test,))


def _room(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return _mutant(f"the state's room: {name}", file, old, new, (test,))


def _work(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return _mutant(f"work goes on: {name}", file, old, new, (test,))


RESERVES = "nefia/state/queue/reserves.py"
RESERVE_TESTS = "tests/state/test_reserves.py"
WORK_MUTANTS = (
    _work(
        "a running task has no reserve",
        RESERVES,
        "if not isinstance(command, commands.ByTask):",
        "if True:",
        f"{RESERVE_TESTS}::test_each_attempt_of_a_running_task_may_push_once",
    ),
    _work(
        "the reserve has no bound",
        RESERVES,
        "return waiting_bytes <= base_bytes",
        "return True or base_bytes",
        f"{RESERVE_TESTS}::test_tasks_that_push_and_fail_cannot_stop_the_claims",
    ),
    _work(
        "one queue blocks the others",
        RESERVES,
        "return held_bytes <= min(",
        "return False and min(",
        f"{RESERVE_TESTS}::test_the_failures_of_one_queue_block_no_other",
    ),
    _work(
        "a key makes a schedule",
        "nefia/state/queue/facts.py",
        "if task.schedule is not None:",
        "if task.schedule:",
        "tests/state/test_task_facts.py::test_a_key_that_looks_like_a_period_makes_no_schedule",
    ),
    _work(
        "a failed run is repeated",
        ATTEMPTS,
        " or is_final:",
        ":",
        "tests/state/test_runs_like_cron.py::test_what_is_repeated",
    ),
    _work(
        "a restored command runs again",
        CLAIMING,
        "if task.is_restored and",
        "if False and",
        "tests/state/test_restored_commands.py::test_only_a_command_with_a_handle_is_claimed_again",
    ),
    _work(
        "an attempt begins beside a thread of the last",
        "nefia/client/async_worker.py",
        "if earlier is not None and earlier.is_going_on:",
        "if False:",
        "tests/client/test_async_attempts.py::test_no_attempt_begins_while_the_thread_of_the_last_one_runs",
    ),
)

ROOM_MUTANTS = (
    _room(
        "overdue slots beyond one change's bound stay",
        "nefia/state/slots.py",
        "self._remove(oldest)\n        return False",
        "self._remove(oldest)\n        return True",
        "tests/state/test_slots.py",
    ),
    _room(
        "a dead task stays named although it is made good",
        "nefia/state/queue/dead.py",
        "if fate.is_made_good:\n            self._settle(task)",
        "if fate.is_made_good:\n            pass",
        "tests/state/test_dead_tasks.py::test_a_task_that_is_made_good_is_named_no_more",
    ),
    _room(
        "a batch ignores its size",
        "nefia/client/pushing.py",
        ' + len(f"{task.queue}{task.host}{task.key}")',
        "",
        "tests/client/test_push_many.py::test_a_batch_ends_at_its_size",
    ),
    _room(
        "a result goes as soon as a task without one",
        FINISHED,
        "else RESULT_MEMORY_MS",
        "else OUTCOME_MEMORY_MS",
        PROMISES,
    ),
    _room("a failed command is evicted", FINISHED, " or has_failed(task):", ":", PROMISES),
    _room("a key goes with its task", EXPIRY, "if expires_ms > now:", "if False:", PROMISES),
    _room(
        "a failure returns when its later success is evicted",
        TASKS,
        "self.failed.note_going(task)",
        "pass",
        f"{EVICTION}::test_a_failure_is_still_redone_when_the_success_is_evicted",
    ),
    _room(
        "an outcome goes with its task",
        EXPIRY,
        "queue.successes.note_evicted(tasks, now)",
        "pass",
        f"{EVICTION}::test_a_success_without_a_result_is_known_for_ten_minutes_after_its_eviction",
    ),
    _room(
        "the output of failures holds back all claims",
        "nefia/state/queue/share.py",
        "return queue.failed.cuttable_from_ms",
        "pass",
        f"{EVICTION}::test_the_output_of_a_failing_backlog_holds_back_no_claim_for_long",
    ),
    _room(
        "a snapshot cuts the result in a remembered answer too",
        "nefia/state/deduplication.py",
        " and task.result == current.result",
        "",
        f"{EVICTION}::test_the_oldest_long_results_are_cut_after_a_minute_and_keep_their_end",
    ),
    _room(
        "a written retention is ignored",
        TASKS,
        " and self.retention.is_upper_bound",
        "",
        PROMISES,
    ),
    _room(
        "claims go on although their results have no room",
        "nefia/state/memory_limit.py",
        "return self.used_bytes > _work_ceiling(self.limit)",
        "return False",
        "tests/state/test_eviction.py::test_a_backlog_keeps_all_its_results_and_its_claims_wait",
    ),
)

QUEUE_MUTANTS = (
    *WORK_MUTANTS,
    *ROOM_MUTANTS,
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
        "workers' socket: any action passes",
        GATE,
        "if request.action not in SERVED:",
        "if False:",
        (f"{WORKERS}::test_every_other_action_is_refused",),
    ),
    _mutant(
        "workers' socket: a grant to push lets a client finish tasks",
        GATE,
        "held.id, self.claim)",
        "held.id, {*self.claim, *self.push})",
        (f"{WORKERS}::test_a_task_is_served_by_its_queue",),
    ),
    _ahead(
        "slow tasks too",
        HELD,
        "min(fitting, 2 * self._limit, self._most)",
        "min(2 * self._limit, self._most)",
        f"{HELD_TESTS}::test_one_slow_task_ends_the_claiming_ahead",
    ),
    _ahead(
        "a task waits behind a slow one",
        HELD,
        "now + RETURN_SECONDS if position else math.inf",
        "math.inf",
        f"{HELD_TESTS}::test_a_slow_task_holds_up_neither_a_result_nor_another_task",
        simulated=True,
    ),
    _ahead(
        "a stop keeps the tasks",
        COURIER,
        "self._tasks.return_waiting(boot_time())",
        "pass",
        f"{AHEAD_TESTS}::test_a_stop_returns_the_tasks_that_have_not_begun",
    ),
    _ahead(
        "a return uses up an attempt",
        ATTEMPTS,
        "state=PENDING,\n                attempt=task.attempt - 1,",
        "state=PENDING,",
        f"{STATE_TESTS}::test_reports_apply_before_the_claim_and_only_once",
    ),
    _ahead(
        "a task with one attempt",
        CLAIMING,
        "if task.max_attempts == 1:",
        "if False:",
        f"{STATE_TESTS}::TestWhatIsClaimedAlone::test_a_task_with_one_attempt",
        simulated=True,
    ),
    _ahead(
        "a task that has failed before",
        CLAIMING,
        "    if task.token:",
        "    if False:",
        f"{STATE_TESTS}::TestWhatIsClaimedAlone"
        "::test_a_task_that_crashes_its_workers_takes_no_neighbour_with_it",
        simulated=True,
    ),
    _ahead(
        "behind a task that must be alone",
        CLAIMING,
        "        if is_alone:",
        "        if False:",
        f"{STATE_TESTS}::TestWhatIsClaimedAlone::test_a_task_with_one_attempt",
    ),
    _ahead(
        "the run of a schedule",
        CLAIMING,
        "return has_period or is_scheduled(task)",
        "return False",
        f"{STATE_TESTS}::TestWhatIsClaimedAlone::test_the_run_of_a_schedule",
    ),
    _ahead(
        "a result waits for the next task",
        HELD,
        "held.due = now + REPORT_SECONDS",
        "held.due = math.inf",
        f"{HELD_TESTS}::test_a_slow_task_holds_up_neither_a_result_nor_another_task",
    ),
    _ahead(
        "beside a result that has found no room",
        "nefia/state/machine.py",
        " or must_report_again:",
        ":",
        f"{STATE_TESTS}::test_nothing_is_claimed_while_a_result_has_no_room",
    ),
    _ahead(
        "the queues take no turns",
        CLAIMING,
        "command.rotation + taken",
        "command.rotation",
        f"{STATE_TESTS}::test_priorities_come_first_and_queues_take_turns",
    ),
    _ahead(
        "over ssh",
        "nefia/cli/queue/work.py",
        'claim_ahead=not options["is_ssh"]',
        "claim_ahead=True",
        f"{AHEAD_TESTS}::test_queue_work_claims_ahead_unless_it_uses_ssh",
    ),
    _ahead(
        "an old claim's lease is not confirmed",
        HELD,
        "return now < held.begin_by",
        "return True",
        f"{AHEAD_TESTS}::test_a_lease_is_confirmed_only_if_the_claim_is_old",
    ),
    _ahead(
        "a late result counts although its work was given up",
        HELD,
        "self._was_seen_lost = True",
        "pass",
        f"{AHEAD_TESTS}::test_work_that_gives_up_with_its_lease_is_not_done",
    ),
    _ahead(
        "a repeated claim is released",
        "nefia/state/deduplication.py",
        "self.slots.amend(replace(first, delivery=SEVERAL))",
        "pass",
        f"{STATE_TESTS}::TestTheSlot::test_only_an_unread_claim_is_released",
    ),
    _ahead(
        "a report reaches another queue",
        "nefia/state/exchange.py",
        "elif exchange.queue and task.queue != exchange.queue:",
        "elif False:",
        f"{STATE_TESTS}::test_a_refused_report_spoils_no_other",
    ),
    _ahead(
        "a late result overwrites another worker's claim",
        ATTEMPTS,
        'if refusal.code != "lease_lost":',
        "if False:",
        f"{STATE_TESTS}::TestALateResult::test_is_refused_once_another_worker_has_the_task",
    ),
    _schedule(
        "a former leader's push counts again",
        SCHEDULES,
        "if known is None or (known.timetable, known.since_s) != seen:",
        "if known is None:",
        "tests/simulation/test_year_of_schedules.py",
    ),
    _schedule(
        "a run in the future blocks the others",
        SCHEDULER,
        " or now < known.since_s - SET_BACK_SECONDS:",
        ":",
        SCHEDULE_TESTS,
    ),
    _schedule(
        "a run in the future blocks its own time",
        SCHEDULES,
        "if command.is_on_time and _has_run_long_ago(outcome, now):",
        "if False:",
        SCHEDULE_TESTS,
    ),
    _schedule(
        "a corrected clock repeats the last run",
        SCHEDULER,
        "if since < known.run_s < now - ON_TIME_SECONDS:",
        "if False:",
        SCHEDULE_TESTS,
    ),
    _schedule(
        "a repeated hour repeats its run",
        "nefia/base/timetable.py",
        "if each > moment:",
        "if True:",
        SCHEDULE_TESTS,
    ),
)
