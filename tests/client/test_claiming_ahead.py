"""`nefia.Worker` on a daemon that has `queue_exchange`. `test_worker` has one without it."""

import ctypes
import errno
import json

import pytest

import nefia
from nefia.client import courier, held_tasks, reports
from nefia.state.commands import AdvanceTime, ClaimTasks, SetStateLimit
from nefia.state.limits import MIN_STATE_LIMIT_BYTES
from tests.cli.fake_daemon import run
from tests.client.queue_daemon import QueueDaemon
from tests.waiting import until

DONE = ("done", 1)
UNTOUCHED = ("pending", 0)


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    """However busy the machine is, every task counts as short, and none has waited for long."""
    monkeypatch.setattr(held_tasks, "AHEAD_SECONDS", 3600)
    monkeypatch.setattr(held_tasks, "REPORT_SECONDS", 3600)
    monkeypatch.setattr(held_tasks, "RETURN_SECONDS", 3600)
    with QueueDaemon(tmp_path) as daemon:
        yield daemon


@pytest.fixture
def work(tmp_path, daemon):
    def work(do=lambda payload: payload, *, last, **options):
        """Run a worker until it has had the payload `last`. The claims take 0, 1-2, 3-6, 7-14."""

        def function(task, lease):
            if task.payload == last:
                worker.stop()
            return do(task.payload)

        worker = nefia.Worker(nefia.Client(tmp_path / "admin.sock"), "", function, **options)
        worker.run()

    return work


def test_short_tasks_share_their_commits(daemon, work):
    daemon.push(range(255))
    work(last=254)
    assert [json.loads(task.result) for task in daemon.tasks()] == list(range(255))
    assert [each.limit for each in daemon.exchanges()] == [1, 2, 4, 8, 16, 32, 64, 64, 64, 0]
    assert daemon.requests == [each for each in daemon.requests if each.action == "queue_exchange"]
    assert len({each.slot for each in daemon.exchanges() if each.limit}) == 1


def test_a_stop_returns_the_tasks_that_have_not_begun(daemon, work):
    daemon.push(range(7))
    work(last=4)
    assert daemon.states() == [DONE] * 5 + [UNTOUCHED] * 2


def test_an_end_of_the_program_loses_no_result_and_no_attempt(daemon, work):
    def do(payload):
        if payload == 4:
            raise KeyboardInterrupt

    daemon.push(range(7))
    with pytest.raises(KeyboardInterrupt):
        work(do, last=None)
    assert daemon.states() == [DONE] * 4 + [("pending", 1)] + [UNTOUCHED] * 2


def test_results_are_sent_while_the_next_task_runs(daemon, work, monkeypatch):
    def do(payload):
        if payload == 4:
            until(lambda: daemon.states()[3] == DONE, "the result before it is stored")

    monkeypatch.setattr(held_tasks, "REPORT_SECONDS", 0.005)
    daemon.push(range(7))
    work(do, last=4)
    assert daemon.states()[4] == DONE


def test_tasks_behind_a_slow_one_are_returned_while_it_runs(daemon, work, monkeypatch):
    def do(payload):
        if payload == 1:
            until(lambda: daemon.states()[2] == UNTOUCHED, "the task behind it is returned")

    monkeypatch.setattr(held_tasks, "RETURN_SECONDS", 0.03)
    daemon.push(range(3))
    work(do, last=2)
    assert daemon.states() == [DONE] * 3


def test_leases_are_kept_again_after_the_open_files_were_used_up(daemon, work, monkeypatch):
    def do(payload):
        until(lambda: "queue_extend" in [it.action for it in daemon.requests], "it is extended")

    def extend_or_fail(*arguments):
        if not failed:
            failed.append(True)
            raise OSError(errno.EMFILE, "Too many open files")
        return extend(*arguments)

    failed = []
    extend = nefia.Client.extend
    monkeypatch.setattr(nefia.Client, "extend", extend_or_fail)
    monkeypatch.setattr(held_tasks, "EXTEND_SHARE", 0.01)
    monkeypatch.setattr(held_tasks.HeldTasks, "is_confirmed", lambda *_: True)
    daemon.push([0])
    work(do, last=0, lease=2)
    assert daemon.states() == [DONE]


def test_claiming_ahead_can_be_turned_off(daemon, work):
    daemon.push(range(4))
    work(last=3, claim_ahead=False)
    assert [each.limit for each in daemon.exchanges()] == [1, 1, 1, 1, 0]


@pytest.mark.parametrize(("options", "most"), [((), 2), (("--ssh",), 1)])
def test_queue_work_claims_ahead_unless_it_uses_ssh(daemon, tmp_path, options, most):
    def refuse_the_third(request):
        return nefia.Permission("no") if len(daemon.exchanges()) > 2 else perform(request)

    perform = daemon.answers["queue_exchange"]
    daemon.answers["queue_exchange"] = refuse_the_third
    daemon.push(["true"] * 2, queue="q", host="web-1")
    run("queue", "work", "--state-dir", str(tmp_path), "--queue", "q", *options, "--", "true")
    assert daemon.exchanges()[1].limit == most


def test_a_lease_is_confirmed_only_if_the_claim_is_old(daemon, work, monkeypatch):
    def late(request):
        ahead.append(0 if ahead else 11)
        return perform(request)

    ahead = []
    now = courier.boot_time
    monkeypatch.setattr(courier, "boot_time", lambda: now() + sum(ahead))
    perform = daemon.answers["queue_exchange"]
    daemon.answers["queue_exchange"] = late
    daemon.push(range(3))
    work(lambda _: [it.params.id for it in daemon.requests if it.action == "queue_extend"], last=2)
    assert [task.result for task in daemon.tasks()] == [b'["1"]'] * 3


def test_a_result_that_is_too_large_spoils_no_other(daemon, work):
    daemon.push(range(8))
    work(lambda payload: "r" * 400_000 if 3 <= payload <= 5 else payload, last=7)
    assert daemon.states() == [DONE] * 8
    assert ["left out" in task.result.decode() for task in daemon.tasks()[2:7]] == [
        *(False, True, True, True, False)
    ]


def test_a_busy_leader_costs_no_result(daemon, work, monkeypatch):
    def perform(request):
        if getattr(request.params, "reports", ()) and refusals:
            return refusals.pop()
        return real(request)

    refusals = [nefia.Overloaded("too many changes are waiting")] * 4
    real = daemon._perform
    monkeypatch.setitem(daemon.answers, "queue_exchange", perform)
    monkeypatch.setattr(held_tasks, "SHORTEN_AFTER_SECONDS", 0)
    daemon.push([0])
    work(lambda _: reports.ShortenableResult("whole", "short"), last=0)
    assert daemon.tasks()[0].result == b'"whole"'


def test_a_result_without_room_is_cut_before_the_next_claim(daemon, work, monkeypatch):
    def do(payload):
        seen.append(daemon.states().count(DONE))
        return reports.ShortenableResult("r" * 250_000, "short")

    seen = []
    monkeypatch.setattr(held_tasks, "SHORTEN_AFTER_SECONDS", 0.01)
    daemon.push(range(300), max_attempts=1)
    daemon.driver.do(SetStateLimit(MIN_STATE_LIMIT_BYTES))
    work(do, last=1)
    assert (seen, daemon.tasks()[0].result) == ([0, 1], b'"short"')


@pytest.mark.parametrize(("looks", "state"), [(True, "pending"), (False, "done")])
def test_work_that_gives_up_with_its_lease_is_not_done(daemon, tmp_path, monkeypatch, looks, state):
    def do(task, lease):
        worker.stop()
        with daemon.lock:
            daemon.driver.wait(31_000)
            daemon.driver.do(AdvanceTime())
        monkeypatch.setattr(held_tasks, "boot_time", lambda: courier.boot_time() + 31)
        if looks and not lease.held:
            return None
        return "sent"

    daemon.push([0])
    worker = nefia.Worker(nefia.Client(tmp_path / "admin.sock"), "", do)
    worker.run()
    assert daemon.states() == [(state, 1)]


class TestATaskThatKeepsPythonsLock:
    def outlast(self, daemon, work, meanwhile):
        def do(payload):
            ctypes.PyDLL(None).usleep(1_000_000)
            with daemon.lock:
                daemon.driver.wait(2000)
                daemon.driver.do(meanwhile)
            return "sent"

        daemon.push([0], max_attempts=2)
        work(do, last=0, lease=1)
        return daemon.tasks()[0]

    @pytest.mark.release
    def test_keeps_its_result(self, daemon, work):
        task = self.outlast(daemon, work, AdvanceTime())
        assert (task.state.value, task.attempt, task.result) == ("done", 1, b'"sent"')

    @pytest.mark.release
    def test_is_named_as_the_cause_if_another_worker_has_it(self, daemon, work, caplog):
        task = self.outlast(daemon, work, ClaimTasks("other", "", "", 30_000, 1))
        assert (task.state.value, task.worker) == ("leased", "other")
        assert "global interpreter lock" in caplog.text
        assert "task 1 was given up" in caplog.text
