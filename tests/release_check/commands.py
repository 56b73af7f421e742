"""Runs a stage's command within its time limit, and judges how it ended."""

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


def run(
    command: Sequence[str], checkout: Path, log: Path, minutes: float, interrupted: Event
) -> tuple[str, str]:
    """Return the outcome, and its reason."""
    with log.open("w") as output:
        print(f"$ python -m {shlex.join(command)}", file=output, flush=True)
        try:
            status = _run(command, checkout, output, time.monotonic() + minutes * 60, interrupted)
        except TimeoutError:
            return FAILED, f"stopped at the limit of {minutes:g} minutes"
        except Interrupted:
            return NOT_RUN, "interrupted"
    if status == 0:
        return PASSED, ""
    lines = log.read_text(errors="replace").strip().splitlines()
    notices = [line for line in lines if line.startswith(not_tested.PREFIX)]
    if status == not_tested.STATUS and notices:
        return NOT_RUN, notices[-1].removeprefix(not_tested.PREFIX)
    return FAILED, f"exited with {status}: {lines[-1][:MAX_REASON]}"


def _run(
    command: Sequence[str], checkout: Path, output: TextIO, deadline: float, interrupted: Event
) -> int:
    """Return the exit status, or raise TimeoutError or Interrupted. Its process group is ended."""
    with subprocess.Popen(
        [sys.executable, "-m", *command],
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
