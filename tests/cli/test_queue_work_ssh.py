"""`nefia queue work --ssh` on a local stand-in for a host. tests/end_to_end has a real sshd."""

import os
import shutil
import stat
import subprocess
import time
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from nefia.api.task_facts import OUTCOME_UNKNOWN, Ending, ending_of_error, lease_expiry
from nefia.cli.queue import work
from nefia.cli.worker.attempts import MAX_OUTPUT_BYTES
from nefia.cli.worker.fleet import host_command, host_shell
from nefia.cli.worker.fleet.host_shell import Reply, ReplyReader
from nefia.client.reports import AttemptFailed, AttemptPostponed
from tests.cli.fake_daemon import run as run_cli
from tests.cli.jobs import AWKWARD, SHELLS
from tests.cli.ssh_host import SSH, any_host, host, lease  # noqa: F401
from tests.waiting import until

pytestmark = pytest.mark.slow

# ruff: noqa: F811

WAITS = "echo before; echo >>begun; until [ -e go ]; do sleep 0.02; done; echo after; exit 3"
RESULT = {"exit_code": 3, "output": "before\nafter\n", "omitted_bytes": 0}


def is_unknown(result):
    return result["exit_code"] == 255 and result["output"].endswith(OUTCOME_UNKNOWN)


def starts(host):
    begun = host.home / "begun"
    return len(begun.read_text().splitlines()) if begun.exists() else 0


def go_on(host):
    (host.home / "go").touch()


def left_running(host, payload=WAITS):
    """Begin a command, whose worker then loses its lease."""
    held = lease()
    first = host.begin(payload, held=held)
    held.held = False
    with pytest.raises(AttemptPostponed):
        first.result()


def never_sent(host):
    """Store a handle, whose worker loses its lease before it has sent the command."""
    held = lease()
    host.after_detaching = lambda: setattr(held, "held", False)
    with pytest.raises(AttemptPostponed):
        host.attempt("echo >>begun", held=held)
    assert starts(host) == 0


def is_alive(pid_file):
    path = Path(f"/proc/{pid_file.read_text().strip()}/cmdline")
    try:
        return bool(path.read_bytes())
    except OSError:
        return False


# The command and its result.


@pytest.mark.landing(first=3)
@pytest.mark.parametrize("shell", SHELLS)
def test_the_payload_arrives_unchanged_and_its_own_255_is_a_result(host, monkeypatch, shell):
    monkeypatch.setenv("SHELL", shutil.which(shell))
    monkeypatch.setenv("TEXT", AWKWARD)
    result = host.run("printf '%s|é!\\n' \"$TEXT\"\ncat; echo oops >&2; exit 255")
    assert result == {"exit_code": 255, "output": f"{AWKWARD}|é!\noops\n", "omitted_bytes": 0}


@pytest.mark.landing(first=2)
def test_a_command_gets_its_task_and_no_ignored_signal_or_extra_descriptor(any_host):
    shown = "echo $NEFIA_TASK_HOST; grep SigIgn /proc/self/status; exec ls /proc/self/fd"
    name, _, ignored, *descriptors = any_host.run(shown)["output"].split()
    plain = subprocess.check_output(["/bin/sh", "-c", "exec grep SigIgn /proc/self/status"])
    assert name == "web-1"
    assert int(ignored, 16) & ~int(plain.split()[1], 16) == 0
    assert descriptors == ["0", "1", "2", "3"]  # The last is the listing's own.


def test_a_payload_may_name_a_user_a_directory_and_a_shell(host):
    (host.home / "-a b").mkdir()
    payload = {"command": "echo $0; pwd", "directory": "-a b", "shell": "bash", "user": "deploy"}
    assert host.run(payload)["output"] == f"bash\n{host.home}/-a b\n"
    assert "User=deploy" in host.logins[0]


def test_nothing_runs_if_the_directory_cannot_be_entered(any_host):
    result = any_host.run({"command": "echo >>begun", "directory": "missing"})
    assert result["exit_code"] == 125
    assert "missing" in result["output"]
    assert starts(any_host) == 0


@pytest.mark.parametrize(
    ("name", "payload"),
    [
        ("", "true"),
        ("a$(true)", "true"),
        ("web-1", [1]),
        ("web-1", "a\0"),
        ("web-1", {"command": "true", "port": "22"}),
        ("web-1", {"command": "true", "user": "-oProxyCommand=true"}),
    ],
)
def test_a_task_that_is_no_command_runs_nothing(host, name, payload):
    with pytest.raises(AttemptFailed, match=r"host|payload") as raised:
        host.attempt(payload, host=name)
    assert raised.value.ending is ending_of_error(raised.value.error) is Ending.NOT_BEGUN
    assert not (host.directory / "logins").exists()


def test_retry_on_names_exit_codes_of_the_command(host):
    with pytest.raises(AttemptFailed, match="exit code 75"):
        host.run("exit 75", host.worker(retry_on=frozenset({75})))


@pytest.mark.landing(first=1)
def test_long_output_takes_bounded_room_and_its_end_is_the_result(any_host):
    size = 5_000_000
    printed = f"head -c {size} /dev/zero; du -sk /var/tmp/nefia-fleet-$USER >used; echo end"
    result = any_host.run(printed)
    assert result["output"] == "\0" * (MAX_OUTPUT_BYTES - 4) + "end\n"
    assert result["omitted_bytes"] == size + 4 - MAX_OUTPUT_BYTES
    assert int((any_host.home / "used").read_text().split()[0]) < 3072


def test_facts_are_found_in_any_pieces():
    marker = b"\x1emark"
    stream = b"a\x1e" + marker + b"exit 3\n\x1emar\n" + marker + b"end\n"
    for seed in range(50):
        cuts = sorted(Random(seed).sample(range(len(stream)), 6))
        reader = ReplyReader(marker)
        reply = Reply()
        for begin, end in zip([0, *cuts], [*cuts, None], strict=True):
            reader.feed(stream[begin:end], reply)
        assert (reply.output, reply.exit_code, reply.is_complete) == (b"a\x1e\x1emar\n", 3, True)


# Connections.


@pytest.mark.parametrize("ssh", ["exit 255", "exit 0", f"exec </dev/null; {SSH}"])
def test_a_host_that_has_not_answered_has_not_begun(host, ssh):
    with pytest.raises(AttemptFailed) as raised:
        host.run("echo >>begun", host.worker(ssh, retry_after=7))
    assert raised.value.ending is ending_of_error(raised.value.error) is Ending.NOT_BEGUN
    assert raised.value.retry_after == 7


def test_a_silent_host_never_gets_the_command(host, monkeypatch):
    monkeypatch.setattr(host_command, "GREETING_SECONDS", 0.2)
    with pytest.raises(AttemptFailed) as raised:
        host.run("reboot-now", host.worker('cat >>"$HOME/got"'))
    assert raised.value.ending is ending_of_error(raised.value.error) is Ending.NOT_BEGUN
    assert "reboot-now" not in (host.home / "got").read_text()


@pytest.mark.landing(first=1)
def test_commands_share_a_login_and_its_end_costs_no_attempt(any_host):
    worker = any_host.worker(f"echo Welcome; {SSH}")
    for _ in range(2):
        assert any_host.run("cd /; kill -9 0", worker)["exit_code"] == 137
        assert any_host.run("pwd", worker)["output"] == f"{any_host.home}\n"
    assert len(any_host.logins) == 1
    any_host.cut()
    assert any_host.run("echo again", worker)["output"] == "again\n"


# Taking over.


@pytest.mark.landing(first=1)
def test_a_command_outlasts_its_connection(any_host):
    attempt = any_host.begin(WAITS)
    any_host.cut()
    until(lambda: len(any_host.logins) == 2, "the worker logs in again")
    go_on(any_host)
    assert attempt.result() == RESULT
    assert starts(any_host) == 1


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("has_ended", [False, True])
def test_the_next_worker_collects_the_result(any_host, has_ended):
    left_running(any_host)
    if has_ended:
        go_on(any_host)
        until(lambda: not any_host.processes(), "nothing is left running")
    attempt = any_host.take_over()
    until(lambda: len(any_host.logins) == 2, "the next worker logs in")
    go_on(any_host)
    assert attempt.result() == RESULT
    assert starts(any_host) == 1


def test_a_stopping_worker_does_not_wait(host):
    worker = host.worker()
    attempt = host.begin(WAITS, worker)
    worker.begin_stop()
    with pytest.raises(AttemptPostponed):
        attempt.result()
    go_on(host)
    assert host.take_over().result() == RESULT


def test_an_unreachable_host_postpones_a_command_that_has_begun(host):
    attempt = host.begin(WAITS)
    host.cut(for_good=True)
    with pytest.raises(AttemptPostponed, match="Connection refused"):
        attempt.result()
    with pytest.raises(AttemptPostponed, match="Connection refused"):
        host.take_over().result()


def test_a_mistake_of_the_worker_does_not_fail_the_attempt(host, monkeypatch):
    monkeypatch.setattr(host_command._Attempt, "_finish", lambda *_: 1 / 0)
    with pytest.raises(AttemptPostponed):
        host.run("true")


@pytest.mark.landing(first=1)
def test_a_command_that_was_never_sent_runs_once_although_its_first_copy_comes_late(any_host):
    never_sent(any_host)
    [first] = any_host.store.iterdir()
    assert any_host.take_over().result()["exit_code"] == 0

    late = f"{host_shell.preamble('|')}_run=\"{first}\"; _start '' '' '' 'echo >>begun' A=b"
    subprocess.run(["sh"], input=late.encode(), cwd=any_host.home, capture_output=True, check=True)
    assert starts(any_host) == 1


def test_a_rebooted_host_gives_an_unknown_outcome_with_the_output_so_far(host):
    left_running(host)
    until(lambda: any(it.read_text() for it in host.store.glob("*/out.*")), "it is written")
    host.reboot()
    result = host.take_over().result()
    assert is_unknown(result)
    assert result["output"].startswith("before\n")
    assert starts(host) == 1


def test_a_power_loss_that_undoes_the_mark_repeats_nothing(host):
    left_running(host)
    host.reboot()
    for each in host.store.glob("*/*"):
        if each.name != "live":
            each.unlink()
    assert is_unknown(host.take_over().result())
    assert starts(host) == 1


def test_deleted_files_repeat_nothing(host):
    left_running(host)
    shutil.rmtree(host.store)
    assert is_unknown(host.take_over().result())
    assert starts(host) == 1


@pytest.mark.release
def test_a_killed_login_names_the_remedy_for_logind(host):
    left_running(host)
    host.kill_all()
    result = host.take_over().result()
    assert is_unknown(result)
    assert "loginctl enable-linger" in result["output"]


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_command_whose_worker_has_stored_no_handle_is_not_repeated(host, is_stopping):
    host.work = None
    worker = host.worker()
    if is_stopping:  # A postponement would replace the error that tells of the death.
        worker.stop_all()
    assert is_unknown(host.attempt("echo >>begun", worker, error=lease_expiry("node-1:7")))
    assert starts(host) == 0


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("lacks", ["files", "the feature level"])
def test_a_stopping_worker_waits_if_nobody_could_take_over(host, lacks):
    if lacks == "files":
        host.keep_no_files()
    else:
        host.work = None
    worker = host.worker()
    attempt = host.begin(WAITS, worker)
    worker.begin_stop()
    time.sleep(0.1)
    go_on(host)
    assert attempt.result() == RESULT


# Stopping.

SPAWNS = (
    "timeout 100 sh -c 'echo $$ >child; exec sleep 100' & "
    "setsid sh -c 'echo $$ >daemon; exec sleep 100' >/dev/null 2>&1 & "
    "until [ -s child ] && [ -s daemon ]; do sleep 0.02; done; echo so far; echo >>begun; sleep 100"
)


@pytest.mark.release
def test_a_cancellation_stops_all_but_a_daemon(any_host):
    first = any_host.begin(SPAWNS)
    any_host.cancel()
    with pytest.raises(AttemptFailed, match="so far") as raised:
        any_host.take_over().result()
    assert not isinstance(raised.value, AttemptPostponed)
    assert not is_alive(any_host.home / "child")
    assert is_alive(any_host.home / "daemon")
    assert isinstance(first.exception(), AttemptPostponed)


@pytest.mark.release
def test_a_cancellation_kills_what_ignores_sigterm(host, monkeypatch):
    monkeypatch.setattr(host_shell, "TIME_LIMIT_GRACE_SECONDS", 0)
    left_running(host, "trap '' TERM; echo >>begun; sleep 100")
    host.cancel()
    with pytest.raises(AttemptFailed, match="137"):
        host.take_over().result()


def test_a_cancellation_that_comes_too_late_leaves_the_result(host):
    left_running(host)
    go_on(host)
    until(lambda: not host.processes(), "the command has ended")
    host.cancel()
    assert host.take_over().result() == RESULT


@pytest.mark.release
def test_a_cancellation_spares_the_process_that_has_a_dead_commands_pid(host):
    left_running(host)
    host.reboot()
    host.cancel()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as other:
        [pid_file] = host.store.glob("*/pid.*")
        pid_file.rename(pid_file.with_suffix(f".{other.pid}"))
        assert is_unknown(host.take_over().result())
    assert other.returncode == 0


def test_a_cancelled_command_that_was_never_sent_does_not_begin(host):
    never_sent(host)
    host.cancel()
    with pytest.raises(AttemptFailed) as raised:
        host.take_over().result()
    assert raised.value.ending is ending_of_error(raised.value.error) is Ending.NOT_BEGUN
    assert starts(host) == 0


@pytest.mark.release
def test_the_time_limit_holds_without_any_worker(any_host):
    worker = any_host.worker(time_limit=2)
    attempt = any_host.begin("trap 'exit 0' TERM; echo >>begun; sleep 100 & wait", worker)
    worker.stop_all()
    assert isinstance(attempt.exception(), AttemptPostponed)
    until(lambda: not any_host.processes(), "the host has stopped the command")
    assert any_host.take_over().result()["exit_code"] == 124


@pytest.mark.release
@pytest.mark.parametrize("has_files", [True, False])
def test_a_daemon_holds_up_nothing_and_may_go_on_printing(any_host, has_files):
    if not has_files:
        any_host.keep_no_files()
    held = lease()
    printing = "until [ -e go ]; do sleep 0.02; done; head -c 5000000 /dev/zero && echo >printed"
    result = any_host.run(f"({printing}) & echo started", held=held)
    assert result == {"exit_code": 0, "output": "started\n", "omitted_bytes": 0}
    held._is_outcome_stored = True
    until(lambda: not [*any_host.store.glob("*")], "the files are removed")
    go_on(any_host)
    until((any_host.home / "printed").exists, "the daemon has printed it all")
    assert not [*any_host.store.glob("*")]


# The files.


@pytest.mark.landing(first=1)
def test_files_are_private_and_go_only_once_the_result_is_stored(any_host):
    worker = any_host.worker()
    held = lease()
    mask = any_host.run("umask", worker, held)["output"]
    [first] = any_host.store.iterdir()
    assert mask == subprocess.check_output(["sh", "-c", "umask"], text=True)
    assert {stat.S_IMODE(each.stat().st_mode) for each in (any_host.store, first)} == {0o700}
    any_host.run("true", worker)
    assert first.exists()
    held._is_outcome_stored = True
    until(lambda: not first.exists(), "the files are removed")


@pytest.mark.landing(first=1)
def test_a_login_deletes_old_files_unless_their_command_runs(any_host):
    def age(run, days):
        os.utime(run, (time.time() - days * 86400,) * 2)

    left_running(any_host)
    [running] = any_host.store.iterdir()
    old, recent = (any_host.store / name for name in ("run-old", "run-recent"))
    for run, days in ((old, host_shell.KEPT_DAYS + 0.1), (recent, host_shell.KEPT_DAYS - 0.1)):
        run.mkdir()
        age(run, days)
    age(running, 100)
    any_host.run("true")
    assert [each.exists() for each in (old, recent, running)] == [False, True, True]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("store", ["a file", "a link"])
def test_another_directory_stands_in_for_the_first(any_host, store):
    if store == "a file":
        any_host.store.touch()
    else:
        any_host.store.symlink_to(any_host.directory)
    left_running(any_host)
    assert not [*any_host.directory.glob("run-*")]
    go_on(any_host)
    assert any_host.take_over().result() == RESULT


@pytest.mark.landing(first=1)
def test_a_host_without_files_runs_commands_but_loses_them_with_the_connection(any_host):
    any_host.keep_no_files()
    assert any_host.run("echo here; exit 3")["output"] == "here\n"
    any_host.work.handle = ""
    attempt = any_host.begin(WAITS)
    any_host.cut()
    assert is_unknown(attempt.result())
    assert is_unknown(any_host.take_over().result())
    assert starts(any_host) == 1


@pytest.mark.landing(first=1)
def test_a_command_that_deletes_its_files_keeps_its_exit_code(any_host):
    assert any_host.run("rm -r /var/tmp/nefia-fleet-$USER; exit 3")["exit_code"] == 3


@pytest.mark.parametrize(
    ("options", "limit", "expected"),
    [((), None, 3600), (("--time-limit=1h",), 3600, 3660), (("--time-limit=0",), None, 0)],
)
def test_only_a_written_time_limit_stops_a_command(monkeypatch, options, limit, expected):
    pools = []
    monkeypatch.setattr(work, "Pool", lambda *given: pools.append(given) or Mock())
    assert run_cli("queue", "work", "--queue=q", "--ssh", *options, "--", "true").exit_code == 0
    [(_, command, _)] = pools
    assert (command.time_limit, command.expected_seconds) == (limit, expected)


def test_a_command_can_search_its_home(host):
    assert host.run("timeout 20 grep -R nothing ~")["exit_code"] == 1


def test_an_exported_shell_does_not_replace_the_login_shell(host, monkeypatch):
    getent = host.directory / "bin" / "getent"
    getent.parent.mkdir()
    getent.write_text('#!/bin/sh\necho "$2:x:1:1::/:/bin/echo"\n')
    getent.chmod(0o755)
    monkeypatch.setenv("PATH", f"{getent.parent}:{os.environ['PATH']}")
    assert host.run("words")["output"] == "-c words\n"
