"""Each removes one safeguard of `nefia.Worker` or `nefia queue work`."""

from tests.mutants.mistakes import Mutant

WORKER = "nefia/client/worker.py"
COMMAND = "nefia/cli/worker/task_command.py"
HOST_COMMAND = "nefia/cli/worker/fleet/host_command.py"
HOST_TESTS = "tests/cli/test_queue_work_ssh.py"
RUNNER = "nefia/base/command_runner.py"
ATTEMPT_TESTS = "tests/base/test_attempts.py"
JOB_TESTS = "tests/node/test_node_running_job.py"
STOP_TESTS = "tests/node/test_node_slow_stops.py"
BUSY_TESTS = "tests/node/test_node_busy_worker.py"
TREE_TESTS = "tests/simulation/test_long_jobs.py::test_a_stop_ends_any_tree_and_spares_its_job"
RELAY = "nefia/guard/stop_relay.py"
SUPERVISOR = "nefia/services/supervisor.py"
PROCESS_TESTS = "tests/end_to_end/test_queue_work.py"


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(30, f"worker: {name}", file, old, new, (test,), simulated=False)


WORKER_MUTANTS = (
    _mutant(
        "an awaitable is acknowledged",
        WORKER,
        "if mistake := deferred_work(result):",
        "if False:",
        "tests/client/test_worker.py::test_work_that_a_wrapper_has_deferred_is_not_acknowledged",
    ),
    _mutant(
        "work is acknowledged after its time limit",
        "nefia/client/held_tasks.py",
        "if now >= held.lease._time_limit_at:",
        "if False:",
        "tests/client/test_held_tasks.py"
        "::test_a_result_after_the_time_limit_fails_even_if_no_thread_has_noticed",
    ),
    _mutant(
        "SIGTERM ends it in the middle of a task",
        WORKER,
        " sigterm_deferred(self.stop),",
        "",
        "tests/client/test_worker.py::TestSigterm"
        "::test_the_task_is_finished_and_the_signal_then_ends_even_a_loop",
    ),
    _mutant(
        "a command goes on without its lease",
        COMMAND,
        "if not lease.held:",
        "if False:",
        f"{PROCESS_TESTS}::test_a_lost_lease_stops_the_command",
    ),
    _mutant(
        "a job prolongs an outage",
        SUPERVISOR,
        "each.service.interrupt(reason)",
        "pass",
        f"{JOB_TESTS}::test_an_outage_ends_a_wait_that_has_begun",
    ),
    _mutant(
        "a failed service waits for a job",
        "nefia/node/placement/leader_placement.py",
        "wait.cut_short(failure)",
        "pass",
        f"{JOB_TESTS}::test_a_service_that_fails_for_good_moves_although_a_job_runs",
    ),
    _mutant(
        "the workers stay paused after a switchover has failed",
        "nefia/node/job_wait.py",
        "self._workers.resume()",
        "pass",
        f"{JOB_TESTS}::test_the_services_stay_if_the_successor_is_gone_after_the_wait",
    ),
    _mutant(
        "no service starts again during the wait for jobs",
        SUPERVISOR,
        "self._pause_reason is not None and each.is_worker",
        "self._pause_reason is not None",
        f"{JOB_TESTS}::test_a_service_that_dies_during_the_wait_is_reported_and_restarted",
    ),
    _mutant(
        "no service starts again during a planned stop",
        SUPERVISOR,
        "if self._awaits_turn(each):",
        "if self._to_stop or self._awaits_turn(each):",
        f"{STOP_TESTS}::test_a_crash_is_repaired_during_an_undeclared_stop_which_is_downtime",
    ),
    _mutant(
        "a command's finishes_jobs is ignored",
        "nefia/config/schema/services.py",
        "self.finishes_jobs or self.works_on_queue",
        "self.works_on_queue",
        f"{STOP_TESTS}::test_a_failure_ends_the_wait_for_a_declared_worker",
    ),
    _mutant(
        "a unit's finishes_jobs is ignored",
        "nefia/config/schema/systemd.py",
        "return self.finishes_jobs",
        "return False",
        f"{STOP_TESTS}::test_the_wait_for_a_declared_worker_is_no_downtime",
    ),
    _mutant(
        "the stop signal reaches only the command",
        RELAY,
        "        if self._commands:\n",
        "        if True:\n",
        TREE_TESTS,
    ),
    _mutant(
        "a detached helper gets the signal while the command runs",
        RELAY,
        "        if self._commands:\n",
        "        if False:\n",
        TREE_TESTS,
    ),
    _mutant(
        "the stop signal reaches the job",
        RELAY,
        "if each.parent == self._guard]",
        "if True]",
        TREE_TESTS,
    ),
    _mutant(
        "a worker gets the signal again",
        RELAY,
        " if each.pid not in self._signalled]",
        "]",
        TREE_TESTS,
    ),
    _mutant(
        "a replaced worker hides behind its replacement",
        SUPERVISOR,
        "if each.state is not ServiceState.STOPPED or each in self._outgoing:",
        "if each in self._outgoing:",
        f"{BUSY_TESTS}::test_a_replaced_worker_has_stopped_only_when_its_job_has_ended",
    ),
    _mutant(
        "a restore waits for a job",
        "nefia/node/leader_services.py",
        "services.job_wait.cut_short(cause)",
        "pass",
        f"{BUSY_TESTS}::test_a_restore_interrupts_the_jobs",
    ),
    _mutant(
        "a worker that is starting is not waited for",
        "nefia/services/phases.py",
        "MAY_HAVE_JOBS = (Phase.STARTING, ",
        "MAY_HAVE_JOBS = (",
        f"{BUSY_TESTS}::test_a_worker_that_still_awaits_its_check_may_finish_its_job",
    ),
    _mutant(
        "a switchover goes on although it was called off",
        "nefia/node/switchover_lock.py",
        "if scope.cancel_called:",
        "if scope.cancelled_caught:",
        f"{BUSY_TESTS}::test_a_switchover_that_is_called_off_at_its_last_step_does_not_go_on",
    ),
    _mutant(
        "an abandoned switchover forgets its target",
        "nefia/node/leader_services.py",
        "services.resign_when_stopped(successor)",
        "services.resign_when_stopped()",
        f"{BUSY_TESTS}::test_the_named_node_takes_over_although_its_client_has_left",
    ),
    _mutant(
        "an orphan leaves its attempt",
        "nefia/base/keeper.py",
        "    become_subreaper()\n",
        "",
        f"{ATTEMPT_TESTS}::test_a_stopped_command_loses_all_its_processes",
    ),
    _mutant(
        "a failed attempt keeps its daemons",
        RUNNER,
        "kills_all=is_repeated(code)",
        "kills_all=False",
        f"{ATTEMPT_TESTS}::test_a_failure_that_is_repeated_loses_all_its_processes",
    ),
    _mutant(
        "two threads run one task",
        COMMAND,
        "with turn:",
        "if turn:",
        "tests/cli/test_queue_work.py"
        "::test_an_attempt_waits_until_the_same_worker_has_stopped_the_last_one",
    ),
    _mutant(
        "a command runs on its host again after the crash of an old worker",
        HOST_COMMAND,
        "if task.ending == Ending.UNKNOWN:",
        "if False:",
        f"{HOST_TESTS}::test_a_command_whose_worker_has_stored_no_handle_is_not_repeated",
    ),
    _mutant(
        "the next worker ignores the handle",
        HOST_COMMAND,
        "if self._work and self._work.handle:",
        "if False:",
        f"{HOST_TESTS}::test_a_stopping_worker_does_not_wait",
    ),
    _mutant(
        "a mark of another boot is believed",
        HOST_COMMAND,
        "return is_same_boot and",
        "return",
        f"{HOST_TESTS}::test_a_power_loss_that_undoes_the_mark_repeats_nothing",
    ),
    _mutant(
        "a host without the run's files has not begun it",
        HOST_COMMAND,
        '{"files", "mark"} <= facts.keys() and ',
        "",
        f"{HOST_TESTS}::test_deleted_files_repeat_nothing",
    ),
    _mutant(
        "a job that the stop signal has ended is done",
        COMMAND,
        "and runner.was_signalled:",
        "and False:",
        "tests/end_to_end/test_queue_work.py::test_a_job_is_done_only_if_the_stop_signal_has_spared_it",
    ),
    _mutant(
        "work in the background is killed",
        COMMAND,
        "awaits_group=True",
        "awaits_group=False",
        "tests/cli/test_queue_work.py::test_an_attempt_lasts_until_its_process_group_is_empty",
    ),
    _mutant(
        "the retention deletes undone work",
        "nefia/state/queue/expiry.py",
        "and queue.keeping and queue.dead.is_outstanding(task):",
        "and False:",
        "tests/state/test_dead_tasks.py::test_no_schedule_loses_undone_work_or_keeps_other_tasks",
    ),
    _mutant(
        "the end of a batch is a failure",
        SUPERVISOR,
        "if isinstance(failure, BatchEnded):",
        "if False:",
        "tests/node/test_node_batches.py::test_batches_cause_no_fault_no_event_and_no_move",
    ),
)
