"""Applies a worker's reports, which travel with its next claim in one `commands.Exchange`.

A report needs no request id, because its token is good for only one. Suppose that the answer to an
exchange is lost, and the worker repeats it. Each report finds that its task has been reported under
that token, and changes nothing. The claim finds its request id in the worker's slot (`slots`).
"""

from nefia.state.commands import AckTask, Exchange, FailTask, Report
from nefia.state.memory_limit import Budget
from nefia.state.queue import attempts
from nefia.state.queue.tasks import Queue
from nefia.state.records import CANCELLED, DEAD, LeasesOutcome, Outcome, Refusal, Task, TasksOutcome


def apply_reports(
    exchange: Exchange, queue: Queue, budget: Budget, now: int
) -> tuple[tuple[str, Refusal], ...]:
    """Apply each report that can be applied. Return the task id and the refusal of the others."""
    refused = []
    for report in exchange.reports:
        task = queue.find(report.id)
        if isinstance(task, Refusal):
            refused.append((report.id, task))
        elif exchange.queue and task.queue != exchange.queue:
            elsewhere = Refusal("not_found", f"There is no task {report.id} in this queue.")
            refused.append((report.id, elsewhere))
        elif not _is_repeated(report, task):
            outcome = _apply(report, task, queue, budget, now)
            if isinstance(outcome, Refusal):
                refused.append((report.id, outcome))
    return tuple(refused)


def _is_repeated(report: Report, task: Task) -> bool:
    is_reported = not task.lease_expires_ms and task.state is not CANCELLED
    return is_reported and report.token == task.token


def _apply(report: Report, task: Task, queue: Queue, budget: Budget, now: int) -> Outcome:
    if not isinstance(report, AckTask | FailTask):
        return attempts.release(queue, [(task.number, report.token)], now)
    if refusal := budget.refusal(report, adds_id=False, now=now):
        return refusal
    if isinstance(report, FailTask):
        return fail(queue, budget, report, now)
    if task.state is DEAD:  # The budget has counted on the room that an unfinished task frees.
        budget.spare_bytes = 0
    return attempts.ack_even_if_late(queue, task, report, now)


def fail(queue: Queue, budget: Budget, report: FailTask, now: int) -> Outcome:
    """Apply a failure that has been admitted, whether it has come in an exchange or alone."""
    return attempts.fail(queue, report, now, has_room=budget.has_room_for_error(report))


def still_leased(first: LeasesOutcome, queue: Queue, now: int) -> Outcome:
    """Return the answer to a repeated claim: those of its tasks that the worker may still begin."""
    found = [queue.leased(str(number), token, now) for number, token in first.leases]
    tasks = tuple(task for task in found if isinstance(task, Task))
    if found and not tasks:
        return Refusal("lease_lost", "The leases of this claim have ended.")
    return TasksOutcome(tasks, (True,) * len(tasks))
