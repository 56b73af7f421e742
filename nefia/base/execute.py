"""Runs the system's tools, such as wg, ip and systemctl. `command_runner` runs an operator's.

Input goes through a pipe, as AppArmor's profile for wg asks.
"""

import subprocess
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

import trio

from nefia.base.program_output import cause_of_failure

Execute: TypeAlias = Callable[[Sequence[str], str], Awaitable[str]]


async def execute(argv: Sequence[str], text: str = "") -> str:
    """Run a program with `text` as its input, and return its output.

    Raises OSError with the cause if it fails.
    """
    stdin = text.encode() or subprocess.DEVNULL
    done = await trio.run_process(
        argv, stdin=stdin, capture_stdout=True, capture_stderr=True, check=False
    )
    if done.returncode:
        raise OSError(f"{argv[0]}: {cause_of_failure(done.stderr or done.stdout)}")
    return done.stdout.decode(errors="replace")
