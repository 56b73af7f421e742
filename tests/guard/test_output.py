"""What real commands print reaches a real guard's log and tail, whole and in order."""

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from nefia.config.schema.services import CommandConfig
from nefia.guard.ipc import MAX_TAIL_ENTRIES, Answered, AskTail, Failed, LeaseHeld
from nefia.guard.output.log_queue import MAX_LINES_OF_SERVICE
from tests.guard.guard_driver import GuardProcess, guard, hook, shell
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def running(tmp_path: Path, monkeypatch):
    monkeypatch.setenv("NEFIA_LOG", "json")
    with guard(tmp_path) as process:
        assert process.begin() == ""
        yield process


def python(program: str, **keys) -> CommandConfig:
    return CommandConfig(name="app", run=(sys.executable, "-c", program), **keys)


def events(running: GuardProcess, name: str) -> list[dict]:
    *whole_lines, _ = running.log.read_text().split("\n")
    return [event for event in map(json.loads, whole_lines) if event["event"] == name]


def logged(running: GuardProcess) -> list[str]:
    return [event["line"] for event in events(running, "output")]


def tail(running: GuardProcess, name: str = "app") -> list[tuple[str, str]]:
    running.send(AskTail(seq := running.next_seq(), name, 0, MAX_TAIL_ENTRIES))
    answer = running.receive(Answered)
    assert answer.seq == seq
    return [(each.kind, each.text) for each in answer.tail.entries]


def test_a_burst_loses_no_line(running):
    assert running.start(python("for n in range(5000): print('row', n, 'of', 5000)")) == ""
    until(lambda: '"line": "row 4999' in running.log.read_text(), "the last line is logged")
    assert logged(running) == [f"row {n} of 5000" for n in range(5000)]


def test_a_plain_print_is_logged_while_the_program_runs(running):
    assert running.start(python("import time; print('ready'); time.sleep(600)")) == ""
    until(lambda: logged(running) == ["ready"], "the line is logged")


def test_a_service_may_set_pythons_buffering_itself(running):
    config = shell('echo "[$PYTHONUNBUFFERED]"; sleep 600', env=(("PYTHONUNBUFFERED", ""),))
    assert running.start(config) == ""
    until(lambda: logged(running) == ["[]"], "the line is logged")


def test_a_long_traceback_keeps_its_message(running):
    calls = "".join(f"def f{n}(): f{n + 1}()\n" for n in range(200))
    running.start(python(calls + "def f200(): raise ValueError('the cause')\nf0()"))
    assert running.receive(Failed).detail.endswith("ValueError: the cause")
    until(lambda: tail(running)[-1][0] == "end", "the end is marked")
    entries = tail(running)
    assert entries[:2] == [("start", ""), ("line", "Traceback (most recent call last):")]
    assert entries[-2:] == [("line", "ValueError: the cause"), ("end", "exit code 1")]
    lines = [text for _, text in entries[1:-1]]
    until(lambda: logged(running) == lines, "all of it is logged")


def test_an_unfinished_line_is_logged_when_its_command_ends(running, tmp_path):
    script = f"printf 'waiting for Zq7X'; touch {tmp_path}/on; exec sleep 600"
    config = shell(script, env=(("KEY", "Zq7Xw9Kp"),))
    assert running.start(config) == ""
    until((tmp_path / "on").exists, "it has printed")
    assert tail(running) == [("start", "")]
    assert running.stop("app") == ""
    assert tail(running)[1:] == [("line", "waiting for ${KEY}"), ("end", "killed by SIGTERM")]


def test_a_secret_that_a_pause_splits_is_masked(running):
    script = "printf 'key Zq7'; sleep 0.1; printf 'Xw9\\n'; exec sleep 600"
    assert running.start(shell(script, env=(("KEY", "Zq7Xw9"),))) == ""
    until(lambda: logged(running) == ["key ${KEY}"], "the line is logged")
    assert tail(running)[1:] == [("line", "key ${KEY}")]


def test_a_long_line_takes_several_events(running):
    assert running.start(python("print('\"é' * 5000); print('next')")) == ""
    until(lambda: "next" in logged(running), "the next line is logged")
    *parts, last, _ = events(running, "output")
    assert all(part["continues"] for part in parts)
    assert "continues" not in last
    assert "".join(logged(running)[:-1]) == '"é' * 5000


def test_a_hook_has_marks_too(running):
    assert running.start(hook("echo up", "echo down")) == ""
    assert running.stop("hook") == ""
    assert tail(running, "hook") == [("start", ""), ("line", "up"), ("line", "down"), ("end", "")]


def log_writer_of(running: GuardProcess) -> int:
    """Return the PID of the process that copies the guard's log into its file."""
    for entry in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):
            if os.readlink(f"/proc/{entry}/fd/1") == str(running.log):
                return int(entry)
    raise AssertionError("the guard has no log writer")


def test_a_flood_with_a_blocked_log_holds_nothing_up_and_is_counted(running):
    printed = 300_000
    until(lambda: events(running, "tenure_begins"), "the writer works")
    writer = log_writer_of(running)
    os.kill(writer, signal.SIGSTOP)
    try:
        assert running.start(shell(f"seq {printed}; exec sleep 600")) == ""
        until(lambda: tail(running)[-1] == ("line", str(printed)), "the command has printed all")
        running.renew(60)
        running.receive(LeaseHeld)
        assert running.stop("app") == ""
        running.end()
    finally:
        os.kill(writer, signal.SIGCONT)
    until(lambda: events(running, "tenure_over"), "the guard's own events arrive")
    running.connection.close()
    running.wait()

    def accounted() -> int:
        return len(logged(running)) + sum(it["lines"] for it in events(running, "output_dropped"))

    until(lambda: accounted() == printed, "each line is logged or counted")
    assert logged(running) == [str(n + 1) for n in range(len(logged(running)))]
    assert len(logged(running)) <= MAX_LINES_OF_SERVICE
    assert "lines_lost_before" not in running.log.read_text()
