"""Escaping in the guard's log. tests/daemon/test_logs.py covers the daemon's."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from nefia.guard import logger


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
def test_the_writer_copies_the_lines_and_adds_nothing(tmp_path: Path, has_dd: bool) -> None:
    program = "from nefia.guard.logger import GuardLog as L; L({}).info('output', line='last')"
    path = os.environ["PATH"] if has_dd else str(tmp_path)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, env={"PATH": path})
    [line] = done.stderr.splitlines()
    assert b"line=last" in line
    assert not done.stdout
