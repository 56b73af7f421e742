"""What `nefia.Worker` accepts as work, and what it stores about that work."""

import functools
import json
import math
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import Future
from datetime import date

import pytest

import nefia
from nefia.client import courier, reports, task_text
from nefia.state import limits
from tests.cli.fake_daemon import TASK, FakeDaemon
from tests.client.queue_daemon import QueueDaemon
from tests.manual.pages import program
from tests.processes import lives
from tests.waiting import until

ANSWER = {"task": TASK}
USUAL = dict.fromkeys(("queue_claim", "queue_extend", "queue_ack", "queue_fail"), ANSWER)


@pytest.fixture
def client(tmp_path):
    return nefia.Client(tmp_path / "admin.sock")


def sent(daemon, action):
    return [each.params for each in daemon.requests if each.action == action]


def test_an_order_needs_a_queue(client):
    with pytest.raises(nefia.InvalidArgument, match="in_order"):
        nefia.Worker(client, "", print, in_order=True)


async def coroutine(task, lease):
    pass


def generator(task, lease):
    yield


async def async_generator(task, lease):
    yield


class AsyncCallable:
    async def __call__(self, task, lease):
        pass


class Awaitable:
    def __init__(self, task, lease):
        pass

    def __await__(self):
        yield


DEFERRING = [coroutine, generator, async_generator, AsyncCallable(), functools.partial(coroutine)]


@pytest.mark.parametrize("do", DEFERRING)
def test_a_function_that_would_not_run_is_refused(client, do):
    with pytest.raises(nefia.InvalidArgument, match="would never run"):
        nefia.Worker(client, "mail", do)


@pytest.mark.parametrize("do", [*DEFERRING, Awaitable, lambda task, lease: Future()])
def test_work_that_a_wrapper_has_deferred_is_not_acknowledged(client, tmp_path, do):
    def wrapper(task, lease):
        one.stop()
        return do(task, lease)

    one = nefia.Worker(client, "mail", wrapper)
    with FakeDaemon(tmp_path, **USUAL) as daemon, pytest.raises(nefia.InvalidArgument):
        one.run()
    [failure] = sent(daemon, "queue_fail")
    assert "would never run" in failure.error
    assert sent(daemon, "queue_ack") == []


@pytest.mark.release
def test_the_guides_worker_may_use_a_process_pool(client, tmp_path):
    """The pool's processes import the program again, and must not become workers."""
    in_a_pool = """\
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        payload = pool.submit(dict, task.payload).result()
"""
    text = program("docs/guides/queue.md", "worker.py")
    assert "    payload = task.payload\n" in text
    (tmp_path / "worker.py").write_text(text.replace("    payload = task.payload\n", in_a_pool))
    argv = [sys.executable, tmp_path / "worker.py", client.socket, "default"]
    with QueueDaemon(tmp_path) as daemon, subprocess.Popen(argv, start_new_session=True) as process:
        try:
            daemon.push([{"number": 7}])
            until(lambda: daemon.states() == [("done", 1)], "the task is done")
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    assert json.loads(daemon.tasks()[0].result) == {"squared": 49}


@pytest.mark.parametrize("result", [date(2026, 3, 1), "r" * 300_000], ids=type)
def test_a_wait_for_a_result_that_was_not_stored_raises(client, tmp_path, result):
    def do(task, lease):
        worker.stop()
        return result

    worker = nefia.Worker(client, "default", do)
    with QueueDaemon(tmp_path) as daemon:
        daemon.push([1])
        worker.run()
        with pytest.raises(nefia.NotFound, match="not stored") as raised:
            client.wait("1")
        assert client.task("1").state == "done"
    assert raised.value.details == {"is_done": True}


def work_once(client, tmp_path, do, answers=(), **options):
    """Return the daemon of a worker that is stopped during its first task."""

    def stop_and_do(task, lease):
        one.stop()
        return do(lease, daemon)

    one = nefia.Worker(client, "mail", stop_and_do, **options)
    with FakeDaemon(tmp_path, **USUAL | dict(answers)) as daemon:
        one.run()
    return daemon


def test_an_idle_worker_stops_without_waiting_for_its_claim(client, tmp_path, monkeypatch):
    monkeypatch.setattr(courier, "WAIT_SECONDS", 3600)
    one = nefia.Worker(client, "mail", print)
    thread = threading.Thread(target=one.run, daemon=True)
    with FakeDaemon(tmp_path, queue_claim=None) as daemon:
        thread.start()
        until(lambda: daemon.requests, "it waits for a task")
        one.stop()
        until(lambda: not thread.is_alive(), "it has stopped")
    assert len(daemon.requests) == 1


def test_below_level_11_a_task_that_arrives_with_the_stop_is_run(client, tmp_path, monkeypatch):
    def claim_and_stop(_):
        one.stop()
        return {"task": TASK}

    monkeypatch.setattr("nefia.client.admin_client.ABANDON_SECONDS", 60)
    one = nefia.Worker(client, "mail", lambda task, lease: "done")
    with FakeDaemon(tmp_path, **USUAL | {"queue_claim": claim_and_stop}) as daemon:
        one.run()
    assert len(sent(daemon, "queue_ack")) == 1


class TestTheTimeLimit:
    def test_fails_the_attempt_while_the_work_still_hangs(self, client, tmp_path):
        held = []

        def do(lease, daemon):
            until(lambda: sent(daemon, "queue_fail"), "the attempt has failed")
            held.append(lease.held)
            return "too late"

        daemon = work_once(client, tmp_path, do, time_limit=0.05)
        # Both threads may send the report, under one request id.
        [(_, error)] = {(each.request_id, each.error) for each in sent(daemon, "queue_fail")}
        assert error == "the attempt has exceeded its time limit of 50ms"
        assert (held, sent(daemon, "queue_ack")) == ([False], [])

    def test_leaves_quick_work_alone(self, client, tmp_path):
        daemon = work_once(client, tmp_path, lambda *_: 1, time_limit=3600)
        assert (len(sent(daemon, "queue_ack")), sent(daemon, "queue_fail")) == (1, [])

    @pytest.mark.parametrize("seconds", [0, -1, math.nan, math.inf, "5s"])
    def test_must_be_a_positive_number(self, client, seconds):
        with pytest.raises(nefia.InvalidArgument, match="time_limit"):
            nefia.Worker(client, "mail", print, time_limit=seconds)


class TestNothingIsLostSilently:
    def error_of(self, client, tmp_path, do, answers=()):
        return sent(work_once(client, tmp_path, do, answers), "queue_fail")[-1].error

    def test_an_error_has_its_file_its_notes_and_its_cause(self, client, tmp_path):
        def do(lease, daemon):
            try:
                (tmp_path / "missing.csv").read_text()
            except OSError as cause:
                error = ValueError("no report")
                error.add_note("for customer 7")
                raise error from cause

        error = self.error_of(client, tmp_path, do)
        assert error.startswith("ValueError('no report')\nfor customer 7\ncaused by FileNotFound")
        assert "missing.csv" in error

    def test_a_long_error_keeps_both_ends_and_says_what_it_lacks(self, client, tmp_path):
        def do(lease, daemon):
            raise ValueError("first" + "é" * 50_000 + "last")

        error = self.error_of(client, tmp_path, do)
        head, _, rest = error.partition(" [")
        count, _, tail = rest.partition(" bytes are left out] ")
        assert (head[:17], tail[-6:]) == ("ValueError('first", "last')")
        assert len((head + tail).encode()) + int(count) == 100_023
        assert len(error.encode()) <= task_text.MAX_ERROR_BYTES == limits.MAX_ERROR_BYTES

    @pytest.mark.release
    def test_an_error_that_does_not_fit_still_fails_the_attempt(self, client, tmp_path):
        def fail(request):
            return nefia.Overloaded("full") if len(request.params.error) > 200 else ANSWER

        def do(lease, daemon):
            raise ValueError("e" * 1000)

        daemon = work_once(client, tmp_path, do, {"queue_fail": fail}, lease=0.5)
        assert sent(daemon, "queue_fail")[-1].error == reports.ERROR_DROPPED

    def test_a_result_that_is_not_json_is_sent_as_text(self, client, tmp_path, caplog):
        result = {"rows": list(range(100)), "a": 1, "b": 2, "c": 3, "d": [[[[[[[{4}]]]]]]]}
        [ack] = sent(work_once(client, tmp_path, lambda *_: result), "queue_ack")
        assert json.loads(ack.result.text) == repr(result)
        assert "not JSON" in ack.error
        assert "not stored" in caplog.text

    @pytest.mark.parametrize("result", ["\0" * 300_000, "\ud800" * 300_000, 10**5000], ids=type)
    def test_the_text_of_any_result_fits(self, result):
        text = task_text.result_text(result)
        assert len(json.dumps(text)) <= limits.MAX_RESULT_BYTES
        assert "left out" in text or "cannot be shown" in text


class TestWhateverATaskRaises:
    PROGRAM = """
import asyncio, os, signal, sys, nefia
tasks = []
def do(task, lease):
    tasks.append(task)
    if len(tasks) == 1:
        {work}
    else:
        worker.stop()
{before}
worker = nefia.Worker(nefia.Client(sys.argv[1]), "mail", do)
worker.run()
"""

    def ended(self, tmp_path, work, before=""):
        """Run a worker for two tasks. Return its exit code, its errors and its number of acks."""
        text = self.PROGRAM.format(work=work, before=before)
        argv = [sys.executable, "-c", text, tmp_path / "admin.sock"]
        with FakeDaemon(tmp_path, **USUAL) as daemon:
            process = subprocess.run(argv, capture_output=True, timeout=60)
        errors = [each.error for each in sent(daemon, "queue_fail")]
        return process.returncode, errors, len(sent(daemon, "queue_ack"))

    @pytest.mark.landing(first=1)
    @pytest.mark.parametrize(
        ("work", "error"),
        [
            ("sys.exit('no such customer')", "SystemExit('no such customer')"),
            ("sys.exit(0)", "SystemExit(0)"),
            ("raise asyncio.CancelledError", "CancelledError()"),
        ],
    )
    def test_fails_its_attempt_and_the_worker_goes_on(self, tmp_path, work, error):
        assert self.ended(tmp_path, work) == (0, [error], 1)

    @pytest.mark.landing(first=1)
    @pytest.mark.parametrize(
        ("work", "code"),
        [
            ("raise KeyboardInterrupt", -signal.SIGINT),
            ("raise BaseExceptionGroup('', [KeyboardInterrupt()])", 1),
            ("worker.stop(); sys.exit(3)", 3),
        ],
    )
    def test_an_end_of_the_program_is_reported_and_raised_again(self, tmp_path, work, code):
        returncode, errors, done = self.ended(tmp_path, work)
        assert (returncode, len(errors), done) == (code, 1, 0)

    @pytest.mark.release
    def test_the_programs_own_handler_still_ends_it(self, tmp_path):
        before = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))"
        outcome = self.ended(tmp_path, "signal.raise_signal(signal.SIGTERM)", before)
        assert outcome == (3, ["SystemExit(3)"], 0)

    @pytest.mark.release
    @pytest.mark.parametrize("child", ["sys.exit()", "None"])
    def test_a_forked_child_exits_without_a_report(self, tmp_path, child):
        assert self.ended(tmp_path, f"os.wait() if os.fork() else {child}") == (0, [], 2)


class TestSigterm:
    PROGRAM = """
import os, signal, sys, nefia
def do(task, lease):
    {work}
    return "done"
{before}
worker = nefia.Worker(nefia.Client(sys.argv[1]), "mail", do)
{run}
"""
    TERMINATE = "signal.raise_signal(signal.SIGTERM)"

    def ended(self, tmp_path, *, work=TERMINATE, before="", run="worker.run()"):
        """Run a worker to its end. Return its process, and the number of tasks that it has done."""
        text = self.PROGRAM.format(work=work, before=before, run=run)
        argv = [sys.executable, "-c", text, tmp_path / "admin.sock"]
        with FakeDaemon(tmp_path, **USUAL) as daemon:
            process = subprocess.run(argv, capture_output=True, text=True, timeout=60)
        return process, len(sent(daemon, "queue_ack"))

    def test_the_task_is_finished_and_the_signal_then_ends_even_a_loop(self, tmp_path):
        work = f"{self.TERMINATE}; {self.TERMINATE}; print('worked')"
        process, done = self.ended(tmp_path, work=work, run="while True: worker.run()")
        assert done == 1
        assert process.returncode == -signal.SIGTERM
        assert process.stdout == "worked\n"

    @pytest.mark.release
    def test_the_program_cleans_up_before_it_dies_by_the_signal(self, tmp_path):
        before = "import atexit; atexit.register(print, 'atexit')\n"
        before += "from concurrent.futures import ProcessPoolExecutor\n"
        before += "pool = ProcessPoolExecutor(1); print(pool.submit(os.getpid).result())"
        run = "try: worker.run()\nfinally: print('finally'); atexit.register(print, 'late')"
        process, done = self.ended(tmp_path, before=before, run=run)
        in_pool, *clean_up = process.stdout.split()
        assert done == 1
        assert clean_up == ["finally", "late", "atexit"]
        assert not lives(int(in_pool))
        assert (process.returncode, process.stderr) == (-signal.SIGTERM, "")

    @pytest.mark.release
    def test_only_the_wait_for_other_threads_is_limited(self, tmp_path):
        before = "import atexit, threading, time; atexit.register(print, 'atexit')\n"
        before += "from nefia.client import termination; termination.THREADS_SECONDS = 1\n"
        before += "threading.Thread(target=threading.Event().wait).start()"
        run = "try: worker.run()\nfinally: time.sleep(1.2); print('finally')"
        process, _ = self.ended(tmp_path, before=before, run=run)
        assert process.stdout.split() == ["finally", "atexit"]
        assert (process.returncode, process.stderr) == (-signal.SIGTERM, "")

    def test_a_program_that_catches_everything_takes_no_further_task(self, tmp_path):
        run = "while True:\n  try: nefia.Worker(nefia.Client(sys.argv[1]), 'mail', do).run()\n"
        process, done = self.ended(tmp_path, run=f"{run}  except: pass")
        assert done == 1
        assert process.returncode == -signal.SIGTERM

    @pytest.mark.release
    def test_a_programs_own_handler_stays(self, tmp_path):
        before = "signal.signal(signal.SIGTERM, lambda *_: (print('mine'), worker.stop()))"
        process, done = self.ended(tmp_path, before=before)
        assert done == 1
        assert (process.returncode, process.stdout) == (0, "mine\n")

    @pytest.mark.release
    def test_it_still_ends_a_forked_child_at_once(self, tmp_path):
        work = "child = Process(target=signal.pause); child.start(); child.terminate(); "
        work += "child.join(20); print(child.exitcode); child.kill(); worker.stop()"
        before = "import multiprocessing; Process = multiprocessing.get_context('fork').Process"
        process, _ = self.ended(tmp_path, work=work, before=before)
        assert (process.returncode, process.stdout) == (0, f"{-signal.SIGTERM}\n")

    def test_it_has_its_default_action_again_after_the_run(self, client, tmp_path):
        work_once(client, tmp_path, lambda *_: None)
        assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
