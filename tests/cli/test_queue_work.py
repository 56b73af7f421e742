"""One task of `nefia queue work`. tests/end_to_end/test_queue_work.py runs the whole command."""

import json
import os
import signal
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

import nefia
from nefia.cli.worker import task_command
from nefia.cli.worker.attempts import MAX_OUTPUT_BYTES, Secrets
from nefia.cli.worker.pool import Pool
from nefia.client.reports import AttemptFailed
from nefia.config.schema.services import CommandConfig
from nefia.guard.ipc import Start
from nefia.guard.kinds.factory import plan_of
from nefia.guard.sandbox import NO_MAIL
from nefia.node.settings import script_digests
from tests.cli.fake_daemon import TASK, FakeDaemon, run
from tests.cli.jobs import HELD, command, task
from tests.processes import lives
from tests.waiting import until

pytestmark = pytest.mark.slow


def failure_of(failing, lease=HELD):
    with pytest.raises(AttemptFailed) as raised:
        failing.run(task(), lease)
    return raised.value


def test_the_task_arrives_as_data():
    script = 'cat; echo "$NEFIA_TASK_ID $NEFIA_TASK_HOST $NEFIA_TOKEN $NEFIA_ATTEMPT" >&2'
    result = command(script).run(task(host="$(exit 1)", payload="é `x`"), HELD).whole
    assert result == {"exit_code": 0, "output": '"é `x`"\n12 $(exit 1) 7 1\n', "omitted_bytes": 0}


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("payload", "text"),
    [("df -h", "df -h"), ("", ""), ([1], "[1]\n"), (None, "null\n"), ("\ud800", r"\ud800")],
)
def test_a_raw_string_has_no_quotes(payload, text):
    assert command("cat", is_raw=True).run(task(payload=payload), HELD).whole["output"] == text


@pytest.mark.release
def test_the_end_of_the_output_is_kept_and_masked(monkeypatch):
    monkeypatch.setenv("API_TOKEN", "correct-horse")
    script = 'head -c 100000 /dev/zero; printf " $API_TOKEN."'
    result = command(script).run(task(payload="x" * 200_000), HELD).whole
    assert result["output"].endswith("\0 ***.")
    assert result["omitted_bytes"] == 100_015 - MAX_OUTPUT_BYTES
    error = failure_of(command(f"{script}; exit 3")).error
    assert error.startswith(f"exit code 3\n[{result['omitted_bytes']} bytes are left out]\n")
    assert "\0 ***.\n[*** stands for text from the value of API_TOKEN. " in error
    assert result["masked"] == ("API_TOKEN",)


def test_a_service_masks_all_of_its_env_and_a_shell_only_what_is_named(monkeypatch):
    monkeypatch.setenv("PATH", "/usr/local/bin")
    environment = {"PATH": "/usr/local/bin", "DSN": "postgres://secret"}
    environment["PASSWORD_STORE_DIR"] = "/usr/local/bin"
    text = b"/usr/local/bin postgres://secret"
    assert Secrets(environment, ()).mask(text) == (text.decode(), ())
    assert Secrets(environment, ["DSN"]).mask(text) == ("/usr/local/bin ***", ("DSN",))
    del environment["PASSWORD_STORE_DIR"]
    in_service = environment | {"NEFIA_SERVICE_RUN": "1", "PYTHONUNBUFFERED": "1"}
    assert Secrets(in_service, ()).names == ["DSN"]
    assert Secrets(in_service, ()).mask(text) == ("/usr/local/bin ***", ("DSN",))


def test_the_hint_that_nefia_has_given_postfix_stays_readable():
    text = f"sendmail: fatal: open {NO_MAIL['MAIL_CONFIG']}/main.cf: No such file or directory"
    in_service = {"NEFIA_SERVICE_RUN": "1"}
    assert Secrets(in_service | NO_MAIL, ()).mask(text.encode()) == (text, ())
    assert Secrets(in_service | NO_MAIL, ()).names == []
    assert Secrets(in_service | {"MAIL_CONFIG": "hunter22"}, ()).names == ["MAIL_CONFIG"]


@pytest.mark.release
def test_only_the_named_exit_codes_and_signals_fail_the_attempt():
    settings = {"retry_on": frozenset({255}), "retry_after": 5}
    assert command("exit 3", **settings).run(task(), HELD).whole["exit_code"] == 3
    failure = failure_of(command("exit 255", **settings))
    assert (failure.error, failure.retry_after) == ("exit code 255", 5)
    assert failure_of(command("kill -9 $$", **settings)).error == "killed by SIGKILL"


def test_a_program_that_has_vanished_fails_the_attempt():
    assert "cannot be run" in failure_of(command("", argv=("/gone",))).error


@pytest.mark.release
def test_the_time_limit_fails_a_command_that_then_exits_with_0():
    script = "trap 'echo bye; exit 0' TERM; sleep 1000 & wait"
    error = failure_of(command(script, time_limit=0.2)).error
    assert error.startswith("stopped at the time limit of 200ms")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("cause", ["the lease was lost", "the worker was stopped"])
def test_a_stubborn_command_is_killed_with_its_children(tmp_path, monkeypatch, cause):
    monkeypatch.setattr(task_command, "SHUTDOWN_GRACE_SECONDS", 0.01)
    child = tmp_path / "child"
    child.touch()
    stubborn = command(f"trap '' TERM; sleep 1000 & echo $! >{child}; wait", retry_after=60)
    lease = SimpleNamespace(held=True)

    def interrupt():
        until(child.read_text, "the command runs")
        if "lease" in cause:
            lease.held = False
        else:
            stubborn.stop_all()

    threading.Thread(target=interrupt).start()
    failure = failure_of(stubborn, lease)
    assert (failure.error, failure.retry_after) == (f"stopped, since {cause}", 0)
    directory = Path(f"/proc/{child.read_text().strip()}/cwd")
    until(lambda: not os.path.exists(directory), "its child is gone")


@pytest.mark.release
def test_a_command_that_has_exited_is_not_stopped_while_its_output_is_awaited(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(task_command, "OUTPUT_SECONDS", 1.0)
    parent = tmp_path / "parent"
    parent.touch()
    exiting = command(f"setsid sleep 3 & echo $$ >{parent}")

    def stop_after_its_exit():
        until(parent.read_text, "the command runs")
        directory = f"/proc/{parent.read_text().strip()}/cwd"
        until(lambda: not os.path.exists(directory), "the command has exited")
        time.sleep(0.2)
        exiting.stop_all()

    threading.Thread(target=stop_after_its_exit).start()
    assert exiting.run(task(), HELD).whole["exit_code"] == 0


def test_an_attempt_waits_until_the_same_worker_has_stopped_the_last_one(tmp_path):
    log = tmp_path / "log"
    log.touch()
    worker = command(
        f"trap 'sleep 0.2; echo ended >>{log}; exit' TERM; echo begun >>{log}; "
        '[ "$NEFIA_ATTEMPT" = 2 ] || while :; do sleep 0.02; done',
        lease_seconds=1000,
    )
    lease = SimpleNamespace(held=True)
    first = threading.Thread(target=failure_of, args=(worker, lease))
    first.start()
    until(log.read_text, "the first attempt runs")
    lease.held = False
    worker.run(task(attempt=2), HELD)
    first.join()
    assert log.read_text().split() == ["begun", "ended", "begun"]


def test_an_attempt_lasts_until_its_process_group_is_empty(tmp_path, capsys):
    script = (
        f"(sleep 0.5; touch {tmp_path}/sent; echo sent) & "
        "setsid tail -f /dev/null >/dev/null 2>&1 & echo $!"
    )
    result = command(script).run(task(), HELD).whole
    remaining, *later_lines = result["output"].split()
    os.kill(int(remaining), signal.SIGKILL)
    assert (tmp_path / "sent").exists()
    assert (result["exit_code"], later_lines) == (0, ["sent"])
    assert result["remaining"] == (f"tail (pid {remaining})",)
    assert f"exit code 0; remaining: tail (pid {remaining})" in capsys.readouterr().out


@pytest.mark.release
def test_work_in_the_background_has_the_time_limit():
    error = failure_of(command("sleep 1000 & echo $!", time_limit=0.5)).error
    reason, pid = error.splitlines()
    assert reason.startswith("stopped at the time limit")
    assert not lives(int(pid))


@pytest.mark.release
def test_a_failure_does_not_wait_for_work_in_the_background():
    assert "killed: " in failure_of(command("sleep 1000 & exit 3")).error


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("code", "retry_on"), [(0, None), (143, frozenset({75}))])
def test_a_command_that_got_the_signal_of_its_whole_service_has_failed(code, retry_on):
    script = f"trap 'exit {code}' TERM; kill $PPID $$"
    failure = failure_of(command(script, retry_on=retry_on))
    assert failure.error.startswith("stopped by a signal")
    assert failure.retry_after == 0


def test_a_failed_result_has_only_the_fields_by_which_the_state_knows_it(monkeypatch):
    monkeypatch.setenv("BACKUP_KEY", "/var/backups/database")
    script = "echo cannot reach database; exit 3"
    result = command(script, retry_on=frozenset()).run(task(), HELD).whole
    assert result.keys() == {"exit_code", "output", "omitted_bytes"}
    assert result["output"].startswith("cannot reach ***\n[*** stands for")
    assert "-- env NAME=value" in result["output"]


def test_a_permanent_error_ends_the_worker_after_its_tasks(tmp_path):
    claims = [nefia.Permission("not this queue"), {"task": TASK}]
    answers = {"queue_extend": {"task": TASK}, "queue_ack": {"task": TASK}}
    with FakeDaemon(tmp_path, queue_claim=lambda request: claims.pop(), **answers) as daemon:
        result = run("queue", "work", "--queue", "q", "-o", "json", "--", "echo", "-n", "hi")
    assert (result.exit_code, json.loads(result.stdout)["exit_code"]) == (6, 0)
    [ack] = [each.params for each in daemon.requests if each.action == "queue_ack"]
    assert json.loads(ack.result.text)["output"] == "hi"


def test_a_worker_says_at_once_that_no_daemon_listens(tmp_path, capsys):
    Pool([], command("true"), stop_timeout=1).run(tmp_path / "admin.sock")
    assert "Waiting for the daemon" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words",
    [
        "--queue q -- no-such-program",
        "--queue= -- true",
        "--queue q --retry-on 0 -- true",
        "--queue q --mask NO_SUCH_VARIABLE -- true",
        "--queue q",
    ],
)
def test_mistakes_claim_nothing(words):
    assert run("queue", "work", *words.split()).exit_code == 2


@pytest.mark.parametrize(
    ("words", "is_worker"),
    [
        ("/usr/bin/nefia --state-dir /x queue work --queue q -- true", True),
        ("python3 -m nefia queue work --queue q -- true", True),
        ("timeout 1h nefia queue work --queue q -- true", False),
        ("nefia watch", False),
    ],
)
def test_the_guard_leaves_only_the_worker_itself_to_stop_its_commands(words, is_worker):
    service = CommandConfig(name="w", run=tuple(words.split()), stop_timeout=90, env=(("A", "b"),))
    plan = plan_of(service, Start(0, {}, {}))
    told = {"NEFIA_STOP_TIMEOUT": "1m31s"} if is_worker else {}
    assert plan.stops_its_children == is_worker
    assert plan.environment == {"A": "b", "PYTHONUNBUFFERED": "1"} | told


def test_the_launcher_of_nefia_is_no_configuration_drift(tmp_path):
    launcher, job = str(tmp_path / "nefia"), str(tmp_path / "job")
    for path in (launcher, job):
        Path(path).write_text("#!/bin/sh\n")
        Path(path).chmod(0o755)
    service = CommandConfig(name="w", run=(launcher, "queue", "work", "--queue=q", "--", job))
    assert list(script_digests(service)) == [job]


@pytest.mark.release
def test_the_short_forms_keep_the_exit_code_and_fit_into_any_state():
    short = command("seq 9999; exit 3", retry_on=frozenset()).run(task(), HELD).short
    assert (short["exit_code"], short["output"]) == (3, "")
    with pytest.raises(AttemptFailed) as failure:
        command("seq 9999; exit 3").run(task(), HELD)
    assert failure.value.short_error == "exit code 3\n[48888 bytes are left out]"
