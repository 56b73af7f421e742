"""Escaping in the guard's log. tests/daemon/test_logs.py covers the daemon's."""

from __future__ import annotations

import json
import os
import shutil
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


DDS = {
    "usual": 'exec {dd} "$@"',
    "missing": None,
    "minimal": 'case "$*" in *conv=*) exit 1; esac; exec {dd} "$@"',
    "truncating": '{dd} "$@"; case "$*" in *conv=notrunc*) ;; *) echo truncated; esac',
}


@pytest.mark.parametrize("script", DDS.values(), ids=DDS)
def test_the_writer_copies_the_lines_and_nothing_else(tmp_path: Path, script: str | None) -> None:
    if script:
        (tmp_path / "dd").write_text(f"#!/bin/sh\n{script.format(dd=shutil.which('dd'))}\n")
        (tmp_path / "dd").chmod(0o755)
    program = "from nefia.guard.logger import GuardLog as L; L({}).info('output', line='last')"
    environ = {"PATH": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, env=environ)
    [line] = done.stderr.splitlines()
    assert b"line=last" in line
    assert not done.stdout
