"""Escaping in the guard's log. tests/daemon/test_logs.py covers the daemon's."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from nefia.guard import logger
from tests.waiting import until


@pytest.mark.parametrize("environ", [{}, {"JOURNAL_STREAM": "8:1"}, {"NEFIA_LOG": "json"}])
def test_nothing_that_a_command_prints_controls_a_terminal(
    monkeypatch: pytest.MonkeyPatch, environ: dict[str, str]
) -> None:
    read_end, write_end = os.pipe()
    monkeypatch.setattr(logger, "_start_writer", lambda: write_end)
    logger.GuardLog(environ).info("output", line="\x1b[2J\x9b31mred\u202e", count=1)
    told = os.read(read_end, 4096).decode()
    os.close(read_end)
    os.close(write_end)
    assert told.removesuffix("\n").isprintable()
    if "JOURNAL_STREAM" in environ:
        assert told.startswith("<6>output process=guard line=")
    if "NEFIA_LOG" in environ:
        fields = json.loads(told)
        assert fields["message"] == "Output of a service."
        assert (fields["line"], fields["count"]) == ("\ufffd[2J\ufffd31mred\ufffd", 1)


@pytest.mark.parametrize("has_dd", [True, False])
def test_the_writer_copies_the_lines_and_nothing_else(tmp_path: Path, has_dd: bool) -> None:
    program = "from nefia.guard.logger import GuardLog as L; L({}).info('output', line='last')"
    path = os.environ["PATH"] if has_dd else str(tmp_path)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, env={"PATH": path})
    [line] = done.stderr.splitlines()
    assert b"line=last" in line
    assert not done.stdout


FULL_FOR_A_WHILE = """
import os, resource, signal, time
from nefia.guard.logger import GuardLog
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
log = GuardLog({})
log.info("output", line="x" * 1500)
while os.fstat(2).st_size < 1000:
    time.sleep(0.01)
time.sleep(0.1)
os.ftruncate(2, 0)
log.info("output", line="later")
"""


def test_a_log_in_a_file_goes_on_after_it_had_no_room(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with path.open("ab") as log:
        subprocess.run([sys.executable, "-c", FULL_FOR_A_WHILE], stderr=log, check=True)
    until(lambda: "line=later" in path.read_text(), "the later line is written")
