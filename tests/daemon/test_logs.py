"""The format and escaping of log lines."""

import fcntl
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import structlog

from nefia.base.log_exceptions import name_exception
from nefia.daemon.log_writer import MAX_WAITING_BYTES, LogWriter
from nefia.daemon.logs import configure_for_program, printable_values, renderer_for
from tests.waiting import LIMIT_SECONDS


def test_nothing_in_a_log_controls_a_terminal() -> None:
    said = {"reason": "\x1b[2J\x9b31mred\u202e", "peers": ["a\x07b"], "count": 1, "who": "Zoë 節"}
    told = printable_values(None, "", said)
    assert told == {
        "reason": "\ufffd[2J\ufffd31mred\ufffd",
        "peers": ["a\ufffdb"],
        "count": 1,
        "who": "Zoë 節",
    }


def test_a_caught_exception_is_named_with_its_place_and_without_its_text() -> None:
    try:
        raise KeyError("a secret")
    except KeyError:
        told = name_exception(None, "", {"exc_info": True})
    assert re.fullmatch(r"KeyError at test_\w+\.py:\d+", told.pop("error"))
    assert told == {}


def test_a_trace_keeps_its_lines() -> None:
    assert printable_values(None, "", {"exception": "one\n\ttwo"}) == {"exception": "one\n\ttwo"}


@pytest.mark.parametrize(
    ("environ", "line"),
    [
        ({}, 'timestamp=now level=warning event=peer_lost peer=node-2 why="a b"'),
        ({"JOURNAL_STREAM": "8:1"}, '<4>peer_lost peer=node-2 why="a b"'),
        (
            {"JOURNAL_STREAM": "8:1", "NEFIA_LOG": "json"},
            '{"timestamp": "now", "level": "warning", "event": "peer_lost", "peer": "node-2", '
            '"why": "a b"}',
        ),
    ],
)
def test_a_line_begins_with_the_event(environ: dict[str, str], line: str) -> None:
    """The journal shows the time and level itself."""
    event = {"peer": "node-2", "why": "a b", "event": "peer_lost"}
    event |= {"level": "warning", "timestamp": "now"}
    assert renderer_for(environ)(None, "warning", event) == line


def test_an_event_without_details_is_a_word() -> None:
    event = {"event": "ready", "level": "info", "timestamp": "now"}
    assert renderer_for({"JOURNAL_STREAM": "8:1"})(None, "info", event) == "<6>ready"


@pytest.mark.release
def test_a_full_disk_under_the_log_does_not_end_the_process() -> None:
    program = "from nefia.daemon.logs import *; configure({}); structlog.get_logger().info('x')"
    with open("/dev/full", "wb") as full:
        assert subprocess.run([sys.executable, "-c", program], stderr=full).returncode == 0
    assert b"event=x" in subprocess.run([sys.executable, "-c", program], capture_output=True).stderr


def test_a_blocked_log_loses_the_newest_lines_and_counts_them() -> None:
    lines = [f"{number:0999}\n" for number in range(2 * MAX_WAITING_BYTES // 1000)]
    read_end, write_end = os.pipe()
    # The pipe is full from the start, so that the thread makes no room among the lost lines.
    filler = "\n".rjust(fcntl.fcntl(write_end, fcntl.F_GETPIPE_SZ))
    os.write(write_end, filler.encode())
    writer = LogWriter(write_end)
    for line in lines:
        writer.write(line)
    lost = writer.note_event(None, "", {})["lines_lost_before"]
    with open(read_end) as pipe, ThreadPoolExecutor() as threads:
        read = threads.submit(pipe.readlines)
        writer.drain(LIMIT_SECONDS)
        writer.write("later\n")
        writer.drain(LIMIT_SECONDS)
        os.close(write_end)
        assert read.result() == [filler, *lines[:-lost], "later\n"]
    assert writer.note_event(None, "", {}) == {}


@pytest.mark.release
def test_a_log_that_nobody_reads_holds_up_neither_the_process_nor_its_exit() -> None:
    program = "from nefia.daemon.logs import *; configure({}); log = structlog.get_logger(); "
    program += "[log.info('x' * 1000) for _ in range(200)]"
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        assert process.wait(LIMIT_SECONDS) == 0


@pytest.fixture
def unconfigured_structlog():
    before = structlog.get_config() if structlog.is_configured() else None
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()
    if before:
        structlog.configure(**before)


def test_an_embedded_node_logs_through_its_programs_handlers(unconfigured_structlog, caplog):
    configure_for_program({})
    error = RuntimeError("no database")
    structlog.get_logger("nefia.node").error("failed", why="a\x1bb", is_due=True, exc_info=error)
    structlog.get_logger().warning("late")

    failed, late = caplog.records
    assert (failed.name, failed.levelname, failed.exc_info[1]) == ("nefia.node", "ERROR", error)
    assert failed.message == "failed why=a\ufffdb is_due=true"
    assert (late.name, late.levelname, late.message) == ("nefia", "WARNING", "late")


def test_an_embedded_node_keeps_its_programs_configuration_of_structlog(unconfigured_structlog):
    own = [structlog.processors.JSONRenderer()]
    structlog.configure(processors=own)
    configure_for_program({})
    assert structlog.get_config()["processors"] == own
