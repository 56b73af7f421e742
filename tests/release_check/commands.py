"""Runs a stage's commands within its time limit, and judges how they ended."""

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import TextIO

from tests.release_check import not_tested
from tests.release_check.needs import environment
from tests.release_check.results import FAILED, NOT_RUN, PASSED

CLEAN_UP_SECONDS = 60
"""An interrupted command has this long to end its daemons and containers."""
MAX_REASON = 160
POLL_SECONDS = 0.05


class Interrupted(Exception):
    """The check was interrupted, and has ended the command."""


def spelled_out(command: list[str], python: str) -> list[str]:
    """A command begins with the path of a script, or with a module that `python` has to run."""
    return command if "/" in command[0] else [python, "-m", *command]


def run_all(
    commands: Sequence[list[str]], checkout: Path, log: Path, minutes: float, interrupted: Event
) -> tuple[str, str]:
    """Return the worst outcome, and its reasons. A failure does not stop the later commands."""
    deadline = time.monotonic() + minutes * 60
    failures, lacks = [], []
    with log.open("w") as output, log.open(errors="replace") as written:
        for command in commands:
            program = command[0]
            print(f"$ {shlex.join(spelled_out(command, 'python'))}", file=output, flush=True)
            written.read()
            try:
                status = _run(command, checkout, output, deadline, interrupted)
            except TimeoutError:
                failures.append(f"{program} was stopped at the limit of {minutes:g} minutes")
                break
            except Interrupted:
                lacks.append("interrupted")
                break
            lines = written.read().strip().splitlines() or ["no output"]
            notices = [line for line in lines if line.startswith(not_tested.PREFIX)]
            # .ci/run succeeds although it has skipped tests, and says so in its last line.
            has_skipped = status == 0 and lines[-1] in notices
            if has_skipped or (status == not_tested.STATUS and notices):
                lacks.append(notices[-1].removeprefix(not_tested.PREFIX))
            elif status:
                failures.append(f"{program} exited with {status}: {lines[-1][:MAX_REASON]}")
    return FAILED if failures else NOT_RUN if lacks else PASSED, "; ".join(failures + lacks)


def _run(
    command: list[str], checkout: Path, output: TextIO, deadline: float, interrupted: Event
) -> int:
    """Return the exit status, or raise TimeoutError or Interrupted. Its process group is ended."""
    with subprocess.Popen(
        spelled_out(command, sys.executable),
        cwd=checkout,
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        process_group=0,
    ) as process:
        try:
            while process.poll() is None:
                if interrupted.wait(POLL_SECONDS):
                    raise Interrupted
                if time.monotonic() > deadline:
                    raise TimeoutError
            return process.returncode
        finally:
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, signal.SIGINT)
                process.wait(CLEAN_UP_SECONDS)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
