"""What a worker does when a lease ends, a report has no room, or the daemon is away."""

import math
from types import SimpleNamespace

import pytest

import nefia
from nefia.api import queue as api
from nefia.base.errors import Conflict, InvalidArgument, LeaseLost, NoLeader, Overloaded
from nefia.client import calls, courier, held_tasks, kept_connections, reports
from nefia.client.held_tasks import HeldTasks
from nefia.client.reports import AttemptFailed, Outcome
from tests.cli.fake_daemon import TASK, FakeDaemon
from tests.client.queue_daemon import QueueDaemon
from tests.waiting import until

FULL = Overloaded("the state is full")


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(held_tasks, "boot_time", lambda: clock.now)
    monkeypatch.setattr(courier, "boot_time", lambda: clock.now)
    return clock


def holding(count, **options):
    tasks = HeldTasks(30, **options)
    tasks.add([SimpleNamespace(id=str(n), token=n) for n in range(1, count + 1)], 0.0, 0.0)
    return tasks


def test_a_check_fails_before_the_lease_has_ended(clock):
    lease = holding(1).begin(0).lease
    clock.now = 28
    lease.check()
    clock.now = 29
    with pytest.raises(LeaseLost, match="could not be extended"):
        lease.check()


def test_a_time_limit_ends_the_lease_and_its_extensions(clock):
    tasks = holding(1, time_limit=5)
    held = tasks.begin(0)
    clock.now = 4.9
    held.lease.check()
    clock.now = 5
    with pytest.raises(LeaseLost, match="time limit"):
        held.lease.check()
    assert tasks.due_reports(5) == [held]
    tasks.extended(held, asked_at=5)  # This request was on its way.
    assert tasks.due_extension(1000) is None


def test_a_lost_task_does_not_begin_but_one_that_runs_is_reported(clock):
    tasks = holding(2)
    running = tasks.begin(0)
    waiting = tasks.next_waiting
    for held in (running, waiting, waiting):
        tasks.lost(held)
    assert not running.lease.held
    assert tasks.due_extension(1000) is None
    assert tasks.begin(0) is None
    tasks.finish(running, Outcome.done(running.task, None), 1)
    assert tasks.reports(1) == [running]
    for _ in range(2):  # Both threads may have sent it.
        tasks.reported(running, None, 1)
    assert (len(tasks), tasks.next_due) == (0, math.inf)


@pytest.mark.parametrize(("short", "sent"), [("", reports.ERROR_DROPPED), ("E1", "E1")])
def test_an_error_without_room_is_shortened_and_then_given_up(short, sent):
    tasks = holding(1)
    held = tasks.begin(0)
    tasks.finish(held, Outcome.failed(held.task, AttemptFailed("long", short_error=short)), 0)
    tasks.reported(held, FULL, 0.1)
    assert held.outcome.report.error == "long"
    tasks.reported(held, FULL, 30)
    assert held.outcome.report.error == sent
    tasks.reported(held, FULL, 59)
    assert len(tasks) == 1
    tasks.reported(held, FULL, 60)
    assert len(tasks) == 0


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "RETRY_SECONDS", 0.001)
    with QueueDaemon(tmp_path) as daemon:
        yield daemon
        kept_connections.close_idle()


@pytest.fixture
def worker(tmp_path, daemon, clock):
    """The worker's own thread, without the one that keeps the leases. It has claimed task 1."""
    daemon.push(range(2))
    worker = SimpleNamespace(is_stopping=False, tasks=HeldTasks(30, most=1))
    worker.courier = courier.Courier(
        nefia.Client(tmp_path / "admin.sock", timeout=0.5),
        api.QueueExchange(worker="w"),
        worker.tasks,
        lambda: worker.is_stopping,
    )
    worker.courier.claim()
    return worker


def test_an_old_claim_whose_lease_is_gone_does_not_begin(daemon, worker, clock):
    clock.now = 40
    daemon.answers["queue_extend"] = LeaseLost("another worker has it")
    assert worker.courier.begin() is None
    assert len(worker.tasks) == 0


def test_a_refused_slot_is_replaced(daemon, worker):
    def refuse_once(request):
        daemon.answers["queue_exchange"] = perform
        return Conflict("the slot has had a later request")

    held = worker.courier.begin()
    worker.courier.finish(held, Outcome.done(held.task, None))
    perform = daemon.answers["queue_exchange"]
    daemon.answers["queue_exchange"] = refuse_once
    worker.courier.claim()
    assert daemon.states() == [("done", 1), ("leased", 1)]
    first, refused, fresh = (each.slot for each in daemon.exchanges() if each.limit)
    assert first == refused != fresh


def test_an_invalid_failure_is_not_turned_into_a_result(daemon, worker):
    held = worker.courier.begin()
    worker.courier.finish(held, Outcome.failed(held.task, AttemptFailed("broken")))
    daemon.answers["queue_exchange"] = InvalidArgument("that is not valid")
    with pytest.raises(InvalidArgument):
        worker.courier.claim()
    assert {it.outcome for each in daemon.exchanges() for it in each.reports} == {"failed"}


def test_an_older_daemon_hears_nothing_of_a_returned_task(daemon, worker):
    """It cannot take one back. A failure would cost an attempt, so the lease expires instead."""
    del daemon.answers["queue_exchange"]
    daemon.answers["queue_claim"] = {"task": None}
    daemon.requests.clear()
    worker.tasks.return_waiting(0)
    worker.courier.claim()
    assert [each.action for each in daemon.requests] == ["queue_claim"]
    assert len(worker.tasks) == 0


def test_leases_are_kept_again_once_there_is_a_leader(tmp_path, daemon, monkeypatch, caplog):
    def extend(*_):
        extensions.append(None)
        if len(extensions) == 1:
            raise NoLeader("there is none")

    def do(task, lease):
        worker.stop()
        until(lambda: len(extensions) >= 2, "the lease is extended again")

    extensions = []
    monkeypatch.setattr(held_tasks, "EXTEND_SHARE", 0.0003)
    monkeypatch.setattr(HeldTasks, "is_confirmed", lambda *_: True)
    monkeypatch.setattr(nefia.Client, "extend", extend)
    daemon.push([0])
    worker = nefia.Worker(nefia.Client(tmp_path / "admin.sock"), "", do)
    worker.run()
    assert "retrying after no_leader" in caplog.text
    assert daemon.states() == [("done", 1)]


@pytest.mark.parametrize(("late_seconds", "warns"), [(15, False), (16, True)])
def test_a_worker_that_was_blocked_for_half_of_its_lease_says_so(
    worker, caplog, late_seconds, warns
):
    worker.courier._warn_if_blocked(late_seconds)
    assert ("could not extend its lease of 30s" in caplog.text) == warns


@pytest.mark.parametrize(("retry_after", "ms"), [(None, None), (1.5, 1500)])
def test_a_failure_may_name_its_pause(tmp_path, retry_after, ms):
    with FakeDaemon(tmp_path, queue_get={"task": TASK}, queue_fail={"task": TASK}) as daemon:
        client = nefia.Client(tmp_path / "admin.sock")
        client.fail(client.task("12"), "broken", retry_after=retry_after)
        kept_connections.close_idle()
    pause = daemon.requests[-1].params.retry_after
    assert (pause and pause.ms) == ms


def test_a_stop_ends_the_wait_for_a_confirmation(worker, clock, monkeypatch):
    def stop_without_a_leader(*_):
        worker.is_stopping = True
        raise NoLeader("there is none")

    clock.now = 40
    monkeypatch.setattr(nefia.Client, "extend", stop_without_a_leader)
    assert worker.courier.begin() is None
    assert worker.tasks.next_waiting.task.id == "1", "the lease may well hold"
